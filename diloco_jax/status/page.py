"""The page itself: one document that asks /status.json and draws the answers.

Nothing comes from elsewhere, and nothing that a run wrote becomes markup: the
script makes elements and sets their text.
"""

import base64
import hashlib

from diloco_jax.status import script
from diloco_jax.telemetry.display import page as report_page
from diloco_jax.telemetry.display import svg

STYLE = (
  report_page.STYLE
  + svg.STYLE
  + """
body{max-width:72rem}
header{display:flex;flex-wrap:wrap;gap:.2rem 1rem;align-items:baseline}
h1{margin:.2rem 0}
#state{color:var(--soft)}#state.bad{color:var(--bad);font-weight:600}
.tiles{display:grid;gap:.6rem;margin:1rem 0;
grid-template-columns:repeat(auto-fit,minmax(8rem,1fr))}
.tile{background:var(--panel);padding:.5rem .7rem;border-radius:.4rem}
.tile b{display:block;font-size:1.25rem;font-variant-numeric:tabular-nums}
.tile span,.small{color:var(--soft);font-size:.8rem}
.charts{grid-template-columns:repeat(auto-fit,minmax(min(100%,20rem),1fr))}
progress{width:100%;height:.5rem;accent-color:var(--c0)}
table{width:100%}td,th{font-size:.85rem}td.n,th.n{text-align:right}
td.bad{color:var(--bad);font-weight:600}
code{background:var(--panel);padding:.1rem .3rem;overflow-wrap:anywhere}
.pairs{display:grid;gap:0 2rem;grid-template-columns:1fr 1fr}
@media(max-width:600px){
.charts,.pairs{grid-template-columns:1fr}
.cards thead{display:none}
.cards tr{display:grid;grid-template-columns:1fr 1fr;gap:0 1rem;
padding:.4rem 0;border-bottom:1px solid var(--line)}
.cards td{border:0;display:flex;justify-content:space-between;gap:.6rem;
text-align:right;padding:.1rem 0}
.cards td::before{content:attr(data-name);color:var(--soft)}
.cards td.wide-cell{grid-column:1/-1}
}
"""
)

BODY = """
<header><h1 id="name">diloco_jax</h1><span id="state" role="status">
asking …</span></header>
<noscript>This page needs JavaScript; the same is in <a href="status.json">
status.json</a>.</noscript>
<progress id="done" max="1" value="0" aria-label="steps done"></progress>
<div class="tiles" id="tiles"></div>
<section><h2>Islands</h2><div id="islands"></div></section>
<section><h2>Over time</h2><div class="charts" id="charts"></div></section>
<section><h2>Faults</h2><div id="faults"></div></section>
<section><h2>Rounds</h2><div id="rounds"></div></section>
<section><h2>Figures</h2><div id="figures"></div></section>
<section><h2>More</h2><div id="more"></div>
<details><summary>Configuration</summary><div id="config"></div></details>
</section>
"""


def _hash(text: str) -> str:
  digest = hashlib.sha256(text.encode()).digest()
  return f"'sha256-{base64.b64encode(digest).decode()}'"


# A browser runs this script and no other, and asks nobody but this server.
POLICY = (
  f"default-src 'none'; script-src {_hash(script.SCRIPT)};"
  " style-src 'unsafe-inline'; connect-src 'self'; img-src data:;"
  " base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)

DOCUMENT = (
  '<!DOCTYPE html><html lang="en"><head><meta charset="utf-8">'
  '<meta name="viewport" content="width=device-width,initial-scale=1">'
  '<link rel="icon" href="data:,"><title>diloco_jax</title>'
  f'<style>{STYLE}</style></head><body>{BODY}'
  f'<script>{script.SCRIPT}</script></body></html>\n'
).encode()
