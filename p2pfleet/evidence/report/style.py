"""The report's style sheet. Its blue and orange are colour-blind safe (palette: M. Okabe and K.
Ito, "Color Universal Design"), and their meaning is also given in words.
"""

from typing import Final

STYLE: Final = """
:root { color-scheme: light dark; --paper: #ffffff; --ink: #1d2126; --soft: #59616b;
  --line: #d5d9de; --panel: #f5f6f8; --blue: #0072b2; --orange: #c24e00; }
@media (prefers-color-scheme: dark) { :root { --paper: #15181c; --ink: #e8eaed; --soft: #a3abb5;
  --line: #3a4149; --panel: #1e2329; --blue: #56b4e9; --orange: #f0a53a; } }
* { box-sizing: border-box; }
body { margin: 0 auto; max-width: 68rem; padding: 1.5rem clamp(1rem, 4vw, 2.5rem) 4rem;
  background: var(--paper); color: var(--ink);
  font: 1rem/1.5 system-ui, "Segoe UI", Roboto, "DejaVu Sans", sans-serif; }
h1 { font-size: 1.7rem; line-height: 1.2; margin: 0 0 .3rem; overflow-wrap: anywhere; }
h2 { font-size: 1.2rem; margin: 2.2rem 0 .6rem; }
h3 { font-size: 1rem; margin: 0 0 .5rem; }
p { margin: .4rem 0 .8rem; max-width: 46rem; }
a { color: var(--blue); }
code { font-family: ui-monospace, "DejaVu Sans Mono", Menlo, Consolas, monospace; font-size: .86em;
  overflow-wrap: anywhere; }
pre { background: var(--panel); border: 1px solid var(--line); border-radius: 6px; padding: .8rem;
  white-space: pre-wrap; margin: .6rem 0; }
.soft { color: var(--soft); }
.facts { display: grid; grid-template-columns: repeat(auto-fit, minmax(9rem, 1fr)); gap: .7rem;
  margin: 1.2rem 0; padding: 0; }
.facts div { background: var(--panel); border: 1px solid var(--line); border-radius: 6px;
  padding: .6rem .8rem; }
.facts dt { color: var(--soft); font-size: .85rem; }
.facts dd { margin: 0; font-size: 1.35rem; font-variant-numeric: tabular-nums; }
.charts { display: grid; grid-template-columns: repeat(auto-fit, minmax(min(100%, 21rem), 1fr));
  gap: 0 2rem; }
figure { margin: 0 0 1.2rem; break-inside: avoid; }
svg { width: 100%; max-width: 35rem; height: auto; display: block; }
svg text { fill: var(--ink); font-size: 13px; }
.grid { stroke: var(--line); fill: none; }
.line { fill: none; stroke-width: 2.2; }
.over.line { stroke: var(--blue); }
.over.area { fill: var(--blue); opacity: .16; }
.over.bar { fill: var(--blue); }
.certified.line { stroke: var(--orange); stroke-dasharray: 6 4; }
.wide { overflow-x: auto; }
table { border-collapse: collapse; width: 100%; font-size: .92rem; }
th, td { text-align: left; vertical-align: top; padding: .3rem .9rem .3rem 0;
  border-bottom: 1px solid var(--line); overflow-wrap: break-word; }
th { color: var(--soft); font-weight: 600; }
thead th { overflow-wrap: normal; vertical-align: bottom; }
.number { text-align: right; font-variant-numeric: tabular-nums; white-space: nowrap; width: 1%; }
.terms th { width: 11rem; font-weight: 400; }
summary { cursor: pointer; margin: .5rem 0; }
@media (max-width: 40rem) { .terms th { width: 7.5rem; } h1 { font-size: 1.4rem; }
  table { font-size: .86rem; } thead .number { white-space: normal; }
  .peer { display: inline-block; min-width: 9.5rem; } }
@media print { :root { color-scheme: light; --paper: #fff; --ink: #000; --soft: #444; --line: #bbb;
    --panel: #fff; --blue: #0072b2; --orange: #c24e00; }
  @page { margin: 18mm 16mm; }
  body { max-width: none; padding: 0; font-size: 9.5pt; }
  .charts { grid-template-columns: 1fr 1fr; }
  h2, h3 { break-after: avoid; } tr, pre, .facts { break-inside: avoid; }
  details:not([open]) summary::after { content: " (not printed: open them in the file)"; }
  thead { display: table-header-group; } a { color: inherit; } .wide { overflow: visible; } }
""".strip()
