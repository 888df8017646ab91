"""What --help says."""

HELP = """\
Train one model on many islands of accelerators that fail, stall, differ in
speed and sit far apart (Decoupled DiLoCo and its family, in JAX).

  python -m diloco_jax VERB --config=FILE --workdir=DIR [--config.KEY=VALUE ...]

Verbs:
  train      train a model on several islands, on this machine
  syncer     only the syncer of a run, which islands join, also from elsewhere
  island     one island: joins the run of a syncer (island --help)
  evaluator  measures the run of a syncer on held-out data (evaluator --help)
  export     write a run's model in the Hugging Face format (export --help)
  evaluate   loss and perplexity of a finished run's model (evaluate --help)
  sample     continue a prompt with a finished run's model (sample --help)
  plan       what a run would need, before it is paid for (plan --help)
  report     summary.json and report.html again, from --workdir=DIR
  status     the status page of a run, in progress or over (status --help)
  simulate   the protocol in virtual time, under faults, with checkers
  replay     the tapes of a run, through the machines that wrote them
  goodput    what a fleet of many chips would do, by each method

Example:
  python -m diloco_jax train --config=experiments/configs/quickstart.py \\
    --workdir=runs/quickstart

  python -m diloco_jax train --help     flags of train

Exit codes: 0 fine, 1 the run failed, 2 a mistake in flags or configuration (one
line for each), 130 interrupted.
"""

TRAIN_HELP = """\
Train a model on several islands, each its own JAX program, and a syncer that
merges fragments of their parameters. Islands may die, stall and come back.

  python -m diloco_jax train --config=FILE --workdir=DIR [--config.KEY=VALUE ...]

Example:
  python -m diloco_jax train --config=experiments/configs/quickstart.py \\
    --workdir=runs/quickstart

Flags:
  --config=FILE        a Python file with get_config(); see experiments/configs/
  --workdir=DIR        a new folder; gets summary.json, report.html, metrics/,
                       tape/, model/, checkpoints/ and config.json. A folder
                       that holds this run: it goes on where it was
  --async_mode=false   short for --config.preset=diloco: islands wait for each
                       merge; what presets settle is not taken from the file
  --config.KEY=VALUE   any setting. Those used most, with their defaults:
    preset=decoupled_diloco   data_parallel, diloco, streaming_diloco,
                              async_diloco
    islands=4                 M
    steps=600                 global steps
    seed=0
    init_from=                start from a run directory, a Hugging Face model
                              folder or hf:NAME (docs/finetuning.md)
    data.path=                text file, folder or JSONL; empty: the standard
                              library's own source
    data.tokenizer=           sentencepiece or tokenizers file, model folder or
                              hf:NAME; empty: that of init_from, or bytes
    data.batch=8              sequences a step, per island
    data.workers=0            processes of an island that make batches ahead
    inner.lr=0.006            peak learning rate of the inner optimizer
    outer.lr, outer.momentum  left to the preset
    sync.period               H, inner steps between syncs of a fragment
    sync.fragments            P, divides H
    sync.overlap              tau, inner steps from capture to adoption
    sync.quorum               K, islands that close a round; 0: all live ones
    sync.adopt                overwrite, blend, rebase
    launch.runtime=processes  threads: all islands in one process; ray: on the
                              nodes of a cluster (docs/ray.md)
    checkpoint.every_s=30.0   seconds between saves; 0: none
    sync.islands_max=0        islands that may take part; 0: as many as islands
    sync.shards=1             syncers that share the fragments; divides P
    chaos=                    a plan of faults to strike the run with
    metrics.status_port=0     of the status page, whose address is printed and
                              in DIR/status.address; 0: any free one, -1: none
    metrics.log_format=text   json: an object a line, for log collectors
    metrics.profile_steps=    A:B: a JAX trace of inner steps A to B-1, in
                              DIR/profiles/
    metrics.profile_island=0  the island that they are of
For islands of other machines (`syncer`):
    launch.address=127.0.0.1  where the syncer listens; 0.0.0.0: at all addresses
    launch.port=0             0: any free one
Every setting, with its unit: in diloco_jax/, config.py, config_tasks.py (model,
data), config_metrics.py (metrics), protocol/settings.py (sync.limits)

Exit codes: 0 fine, 1 the run failed or missed a criterion of its plan of faults,
2 a mistake in flags or configuration (one line for each), 130 interrupted (the
run is closed cleanly).
"""

PLAN_HELP = """\
What a run would need, before it is paid for: parameters, tokens, memory of
each chip, host and syncer, traffic, the link and the overlap that it asks for.
With the extra `tpu` an island's step is compiled by the real TPU compiler, on
any machine.

  python -m diloco_jax plan --config=FILE [--topology=v5e:4x4] \\
    [--config.KEY=VALUE ...]

Flags:
  --config=FILE        a Python file with get_config(); see experiments/configs/
  --topology=NAME      TPU slice of each island; by default mesh.topology of the
                       configuration, or this machine where that is empty
  --config.KEY=VALUE   any setting

Exit codes: 0 fine, 1 it does not fit into the memory of a chip, 2 a mistake in
flags or configuration (one line for each).
"""

ISLAND_HELP = """\
Join the run of a syncer as one more island, train to its end, leave.

  python -m diloco_jax island --syncer=HOST:PORT --token_file=FILE \\
    [--index=N] [--workdir=DIR] [--config.KEY=VALUE ...]

Flags:
  --syncer=HOST:PORT   the syncer's address; with sync.shards=N those of all
                       shards, in order, with commas
  --token_file=FILE    DIR/token of the run
  --index=N            wanted island index; by default any free one
  --workdir=DIR        for this island's tape and metrics, and with --index its
                       checkpoints; by default none
  --config.KEY=VALUE   settings of this island: data.path, data.batch, mesh.*,
                       launch.*. Everything else comes from the syncer; one
                       that is given all the same must be as the run has it

An island of several processes, such as a TPU slice of several hosts: the same
command on each, with --config.mesh.processes=N. On Cloud TPU they find each
other; elsewhere also
  --rank=K                 0 to N-1, another one for each process
  --coordinator=HOST:PORT  any free port of the host of process 0
They end together, and are started again together. What they say to each other
is not encrypted: keep them on a network of their own.

SIGTERM makes it leave politely, after a checkpoint.

Exit codes: 0 fine, 2 a mistake (one line for each), 3 its loss or parameters are
not finite, 5 another process of the island has ended, 143 a second SIGTERM.
"""

EVALUATOR_HELP = """\
Follow the run of a syncer: take every new version of its parameters, measure
them on the held-out set now and then, and whole at the end. It contributes
nothing and nobody waits for it.

  python -m diloco_jax evaluator --syncer=HOST:PORT --token_file=FILE \\
    [--workdir=DIR] [--config.KEY=VALUE ...]

Flags:
  --syncer=HOST:PORT   the syncer's address; with sync.shards=N those of all
                       shards, in order, with commas
  --token_file=FILE    DIR/token of the run
  --workdir=DIR        gets metrics/evaluator.jsonl; by default rows are only
                       printed
  --config.KEY=VALUE   settings of this process: data.path, mesh.*

Exit codes: 0 fine, 2 a mistake (one line for each).
"""

STATUS_HELP = """\
The status page of a run folder: of a run that is over, or in progress. `train`
and `syncer` serve the same page by themselves. It only reads.

  python -m diloco_jax status --workdir=DIR [--port=N] [--address=HOST]

Flags:
  --workdir=DIR        the run folder
  --port=N             by default any free one; the address is printed
  --address=HOST       to listen at, by default 127.0.0.1. Readers of an address
                       that other machines reach must show the run's token

Ctrl-C ends it. Exit codes: 130 after Ctrl-C, 2 a mistake (one line for each).
"""

SIMULATE_HELP = """\
Run the protocol's machines in virtual time, seed after seed. A seed draws the
whole run: islands, fragments, speeds, links, disks and faults. Checkers look
at every event.

  python -m diloco_jax simulate --seeds=A:B [--mode=timing|numeric] [--jobs=N]
  python -m diloco_jax simulate --scenario=FILE

Flags:
  --seeds=A:B          seeds A, A+1, ..., B-1
  --mode=timing        handles stand for arrays (fast); numeric: real arrays,
                       merges and codecs on a toy model
  --jobs=N             processes; by default one for each core
  --scenario=FILE      one run, as a failure has printed it

Exit codes: 0 fine; 127 a crash, 128 a run stood still, 129 a checker found
something wrong; 1 with 2000 seeds or more, some fault or reason has never
occurred; 2 a mistake in the flags.
"""

REPLAY_HELP = """\
Feed the tapes of a run through the machines that wrote them, and compare
every action.

  python -m diloco_jax replay --workdir=DIR

Exit codes: 0 the same, 1 a difference (file, line, got, expected), 2 a mistake
in the flags or a folder without tapes.
"""

GOODPUT_HELP = """\
What a fleet would do whose chips are interrupted: goodput, uptime and traffic
of each method, on thousands or millions of chips. A model, in seconds.

  python -m diloco_jax goodput [--config=FILE] [--workdir=DIR] [--optimize]
    [--config.KEY=VALUE ...]

Example:
  python -m diloco_jax goodput --config=experiments/fleet/config.py
  python -m diloco_jax goodput --config.fleet.chips=4096 \\
    --config.link.gbit_s=5 --optimize

Flags:
  --config=FILE        a Python file with get_config(), made from
                       config_fleet.default_config(); by default just that
  --workdir=DIR        gets goodput.csv and pictures; by default runs/goodput
  --optimize           find the cheapest setting that reaches search.goodput
                       within search.gbit_s: islands, H, tau, K and codec
  --config.KEY=VALUE   any setting. Those used most, with their defaults:
    fleet.chips=1200000          in fleet.islands=8 equal islands
    fleet.chip_mtbi_s=31536000   mean time between interruptions of one chip
    fleet.slice_chips=256        that come and go together
    fleet.reconfigure_s=18       pause of an elastic island at each change
    fleet.restart_s=77           outage of an island that is not elastic
    job.parameters=1e10          and job.step_s=1, an inner step
    method.name=decoupled_diloco data_parallel, data_parallel_elastic, diloco,
                                 streaming_diloco
    method.period, method.quorum, method.codec   left to the method
    link.gbit_s=0                each way of each island's link; 0: any
    link.latency_s=0             one way
    link.cut_s=0                 one island is cut off for so long, once
    extra.share=0                more chips for a part of the run: how much
                                 sooner it ends
    horizon_days=3               simulated, for each of seeds=3
    search.goodput=0.85          wanted
    search.gbit_s=10             each way of each island's link, at most
Every setting, with its unit: diloco_jax/config/fleet.py and the classes that
it names.

Exit codes: 0 fine; 1 no setting does what --optimize wants; 2 a mistake (one
line for each).
"""

EXPORT_HELP = """\
Write the final model of a language model run as a Hugging Face model folder:
safetensors weights, config.json and the tokenizer. AutoModelForCausalLM and
AutoTokenizer of transformers load it. It needs the extra `hf`.

  python -m diloco_jax export --workdir=DIR --out=FOLDER [--dtype=float32]

Flags:
  --workdir=DIR        a run that has ended, or was stopped with Ctrl-C
  --out=FOLDER         a new or empty folder; nothing is ever overwritten
  --dtype=float32      or bfloat16 or float16, which round the weights

Exit codes: 0 fine, 2 a mistake or a model that the format cannot express (one
line for each).
"""

EVALUATE_HELP = """\
Measure the final model of a run on held-out data, without a syncer. It prints
the loss in nats, the accuracy, the number of tokens (or images) measured and,
for a causal language model, the perplexity.

  python -m diloco_jax evaluate --workdir=DIR [--data=PATH] [--tokens=N]

Flags:
  --workdir=DIR        a run that has ended, or was stopped with Ctrl-C
  --data=PATH          other data, in any form that data.path takes; its
                       held-out part is measured
  --tokens=N           measure about N tokens; 0: all. The default is the run's
                       metrics.final_eval_tokens

Exit codes: 0 fine, 2 a mistake (one line for each).
"""

SAMPLE_HELP = """\
Print a prompt and the text with which the final model of a language model run
continues it. Generation ends early at the tokenizer's end-of-text token.

  python -m diloco_jax sample --workdir=DIR --prompt=TEXT [--tokens=100] \\
    [--temperature=0.7] [--seed=0]

Flags:
  --workdir=DIR        a run that has ended, or was stopped with Ctrl-C
  --prompt=TEXT        the beginning of the text
  --tokens=100         the most tokens to generate
  --temperature=0.7    divides the logits; 0: always the most likely token
  --seed=0             the same seed gives the same text

Exit codes: 0 fine, 2 a mistake (one line for each).
"""

TEXTS = {
  'train': TRAIN_HELP,
  'syncer': TRAIN_HELP,
  'plan': PLAN_HELP,
  'island': ISLAND_HELP,
  'evaluator': EVALUATOR_HELP,
  'status': STATUS_HELP,
  'simulate': SIMULATE_HELP,
  'replay': REPLAY_HELP,
  'goodput': GOODPUT_HELP,
  'export': EXPORT_HELP,
  'evaluate': EVALUATE_HELP,
  'sample': SAMPLE_HELP,
}
