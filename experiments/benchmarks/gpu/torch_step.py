"""Times the same step with the Llama or Qwen3 of `transformers` and `torch.compile`.

Like ours, it keeps float32 parameters, multiplies in bfloat16, uses cuDNN's attention
and clips the gradient. Documents use FlexAttention, which skips masked blocks.
"""

import sys
import time

import torch
from torch.nn.attention import SDPBackend
from torch.nn.attention import flex_attention
from torch.nn.attention import sdpa_kernel
import transformers

from experiments.benchmarks.gpu import job
from experiments.benchmarks.gpu import models

ON_GPU = torch.cuda.is_available()
DEVICE = 'cuda' if ON_GPU else 'cpu'


@torch.compile
def head_loss(
  features: torch.Tensor, head: torch.Tensor, targets: torch.Tensor
) -> torch.Tensor:
  logits = (features @ head.T).float().flatten(0, 1)
  return torch.nn.functional.cross_entropy(logits, targets.flatten())


def document_mask(
  inputs: torch.Tensor,
) -> flex_attention.BlockMask | torch.Tensor:
  """Returns a matrix on a CPU, where FlexAttention has no backward pass."""
  ends = (inputs == models.END_TOKEN).int()
  documents = ends.cumsum(1) - ends

  def is_visible(
    row: torch.Tensor, _: torch.Tensor, query: torch.Tensor, key: torch.Tensor
  ) -> torch.Tensor:
    return (key <= query) & (documents[row, query] == documents[row, key])

  rows, length = inputs.shape
  create = (
    flex_attention.create_block_mask if ON_GPU else flex_attention.create_mask
  )
  return create(is_visible, rows, 1, length, length, device=DEVICE)


class Step:
  """A model with its optimizers and one batch."""

  def __init__(self, shape: models.Model, variant: str) -> None:
    self._tokens = torch.tensor(shape.batch(shape.rows), device=DEVICE).long()
    self._mask = None
    if variant == 'documents':
      self._mask = document_mask(self._tokens[:, :-1])
    is_flex = isinstance(self._mask, flex_attention.BlockMask)
    config = transformers.AutoConfig.for_model(
      'qwen3' if shape.qk_norm else 'llama',
      vocab_size=shape.vocab,
      hidden_size=shape.width,
      num_hidden_layers=shape.depth,
      num_attention_heads=shape.heads,
      num_key_value_heads=shape.heads,
      head_dim=shape.width // shape.heads,
      intermediate_size=shape.mlp,
      tie_word_embeddings=False,
      use_cache=False,
    )
    with torch.device(DEVICE):
      self._model = transformers.AutoModelForCausalLM.from_config(
        config, attn_implementation='flex_attention' if is_flex else 'sdpa'
      )
    body = self._model.model
    for part in (*body.layers, body.norm):
      part.compile()  # One program serves all layers, as in torchtitan.
    hidden = {
      x for x in body.layers.parameters() if x.ndim == 2 and variant == 'muon'
    }
    others = [x for x in self._model.parameters() if x not in hidden]
    self._optimizers = [torch.optim.AdamW(others, 3e-4, fused=True)]
    if hidden:
      self._optimizers.append(torch.optim.Muon(list(hidden), 1e-3))

  def __call__(self) -> None:
    body, tokens = self._model.model, self._tokens
    backend = SDPBackend.CUDNN_ATTENTION if ON_GPU else SDPBackend.MATH
    with torch.autocast(DEVICE, torch.bfloat16), sdpa_kernel(backend):
      # The residual stream is bfloat16, like ours.
      x = body.embed_tokens(tokens[:, :-1]).bfloat16()
      positions = torch.arange(x.shape[1], device=DEVICE)[None]
      angles = body.rotary_emb(x, positions)
      for layer in body.layers:
        x = layer(x, attention_mask=self._mask, position_embeddings=angles)
      head = self._model.lm_head.weight
      self.loss = head_loss(body.norm(x), head, tokens[:, 1:])
    self.loss.backward()
    torch.nn.utils.clip_grad_norm_(self._model.parameters(), 1.0)
    for optimizer in self._optimizers:
      optimizer.step()
      optimizer.zero_grad()


def wait() -> None:
  if ON_GPU:
    torch.cuda.synchronize()


def print_kernels(step: Step) -> None:
  activities = [torch.profiler.ProfilerActivity.CUDA]
  with torch.profiler.profile(activities=activities) as profile:
    step()
    wait()
  job.print_kernels(
    (x.name, x.device_time / 1e3) for x in profile.events() if x.device_time
  )


def main(name: str, variant: str) -> None:
  shape = models.MODELS[name]
  began = time.perf_counter()
  Step(shape._replace(depth=1), variant)()
  wait()
  compile_s = time.perf_counter() - began
  torch.cuda.empty_cache()
  job.take_turn()
  step = Step(shape, variant)
  seconds = job.step_seconds(step, wait)
  if not step.loss.isfinite():
    raise FloatingPointError('the loss is not finite')
  if ON_GPU:
    print_kernels(step)
  job.finish(
    **job.speed(shape, shape.rows * shape.length / seconds),
    compile_s=compile_s,
    peak_gib=torch.cuda.max_memory_allocated() / 2**30 if ON_GPU else 0.0,
  )


if __name__ == '__main__':
  main(*sys.argv[1:])
