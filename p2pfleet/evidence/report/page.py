"""Render the HTML report as a pure function of its facts, so that a verifier can reproduce it.

The page has no scripts and makes no requests. Untrusted text goes through :func:`markup.shown`.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import merge
from itertools import islice
from typing import Final

from msgspec.structs import astuple

from p2pfleet import __version__
from p2pfleet.core.model.bound_words import worded
from p2pfleet.core.model.ids import cid_sha256, parse_peer, peer_text
from p2pfleet.core.model.job import Confidence, Limits
from p2pfleet.core.rules.certificate import passed
from p2pfleet.core.rules.credibility import credibility
from p2pfleet.evidence.report import format_1, format_2
from p2pfleet.evidence.report.charts import Bar, bars, progress
from p2pfleet.evidence.report.facts import Facts
from p2pfleet.evidence.report.markup import moment, shown, size, span
from p2pfleet.evidence.report.style import STYLE
from p2pfleet.evidence.row_text import copied_text, counted, one_signature_text
from p2pfleet.evidence.summary import JobSummary
from p2pfleet.evidence.verdicts import Verdicts
from p2pfleet.evidence.verify import Examined
from p2pfleet.evidence.writer import PARTS, REPORT, UnitLine
from p2pfleet.publishing.records.part_messages import split_part_name

GENERATOR: Final = '<meta name="generator" content="p2pfleet '
FORMAT_TAG: Final = '<meta name="p2pfleet-format" content="'
FIRST_FORMAT: Final = 1
"""Pages without a format tag. They must render exactly as released; see ``format_1``."""
WHOLE_FORMAT: Final = 4
"""Earlier formats cover only a job's first part, and count no rows."""
VERDICTS_FORMAT: Final = 5
"""Earlier formats count every answer with other bytes as a disagreement."""
FORMAT: Final = VERDICTS_FORMAT
OPEN_ROWS: Final = 300
ROWS_MAX: Final = 10_000
PEERS_MAX: Final = 200
BARS_MAX: Final = 12
STATES: Final = {
    "active": "still going on", "completed": "completed", "cancelled": "cancelled by its publisher",
    "expired": "expired", "": "",
}  # fmt: skip


def page(facts: Facts, evidence: str, version: str = __version__, form: int = FORMAT) -> str:
    """The HTML document. ``evidence`` is the element that carries the evidence, or tells where it
    is (see ``evidence.py``); it stands there as it is. A verifier passes the p2pfleet ``version``
    and the format version ``form`` that an existing page names."""
    first = form == FIRST_FORMAT
    body = [
        *_head(facts, form),
        *_charts(facts),
        *_terms(facts, form),
        *_rests_on(facts),
        *_nodes(facts, form),
        *_disputes(facts, form),
        *_failures(facts),
        *_units(facts),
        *_verify(facts, evidence, first),
    ]
    text = "\n".join(
        [
            "<!DOCTYPE html>",
            '<html lang="en">',
            "<head>",
            '<meta charset="utf-8">',
            '<meta name="viewport" content="width=device-width, initial-scale=1">',
            f'{GENERATOR}{version}">',
            *([] if first else [f'{FORMAT_TAG}{form}">']),
            '<meta http-equiv="Content-Security-Policy" '
            "content=\"default-src 'none'; style-src 'unsafe-inline'\">",
            f"<title>{_title(facts, form)}: job report</title>",
            f"<style>\n{STYLE}\n</style>",
            "</head>",
            "<body>",
            *body,
            "</body>",
            "</html>",
            "",
        ]
    )
    return format_1.reworded(text) if first else text


# ---- at a glance ---------------------------------------------------------------------------------


def _title(facts: Facts, form: int) -> str:
    if facts.usage is not None:
        return shown(facts.usage.name)
    name, in_parts = facts.manifest.name, PARTS in facts.jobs[0].report.fields
    return shown(split_part_name(name)[0] if in_parts and form >= WHOLE_FORMAT else name)


def _rows(facts: Facts) -> Iterator[str]:
    """Say how many of the user's rows have a result."""
    found, rows = facts.verification, facts.noted.rows
    if rows is not None:
        done = f"{rows.total - rows.failed:,} of {shown(counted(rows.total, rows.noun))} done"
        missing = f", {rows.failed:,} without a result" if rows.failed else ""
        yield f"<p><strong>{done}{missing}.</strong></p>"
    elif sent := (found.basis or {}).get("rows"):
        yield f"<p><strong>{counted(sent['settled'], 'row')} computed.</strong></p>"
    if found.one_signature:
        text = one_signature_text(
            found.one_signature, rows.noun if rows else "row", found.own_signatures
        )
        yield f"<p>{shown(text)}.</p>"
    if facts.usage is not None:
        yield (
            '<p class="soft">Some rows have the result of an equal row of this run or an earlier '
            "one. Times, executions, votes and certificates cover all units of the jobs that "
            "computed them, including any that this table does not use.</p>"
        )
    if found.copied:
        yield (
            f"<p><strong>Copied:</strong> {shown(copied_text(found.copied))}. The times, "
            "executions, nodes and disagreements on this page leave these units out.</p>"
        )
    if not found.prepared:
        yield "<p><strong>Incomplete:</strong> the input has further, unpublished rows.</p>"


def _head(facts: Facts, form: int) -> Iterator[str]:
    first = form == FIRST_FORMAT
    manifest, found = facts.manifest, facts.verification
    state = STATES[facts.noted.state]
    yield f"<h1><bdi>{_title(facts, form)}</bdi></h1>"
    if manifest.labels.purpose:
        yield f"<p><bdi>{shown(manifest.labels.purpose)}</bdi></p>"
    told = f"{found.certified:,} of {counted(found.units, 'unit')} certified"
    if first:
        told += ": enough of them gave the same answer, independently of each other"
    yield (
        f'<p class="soft">Report of a job that {_authors(facts)} computed with p2pfleet'
        f"{f', {state}' if state else ''}. {told}.</p>"
    )
    if form >= WHOLE_FORMAT:
        yield from _rows(facts)
    if not first:
        yield from _basis(facts, form)
    yield '<dl class="facts">'
    for name, value in _glance(facts):
        yield f"<div><dt>{shown(name)}</dt><dd>{shown(value)}</dd></div>"
    yield "</dl>"


def _own(facts: Facts) -> int:
    """Return how many units the publisher computed in place of volunteers."""
    return int((facts.verification.basis or {}).get("own", 0))


def _authors(facts: Facts) -> str:
    if not _own(facts):
        return "volunteers"
    return "its publisher and volunteers" if _has_votes(facts) else "its publisher"


def _has_votes(facts: Facts) -> bool:
    return bool(facts.account.shares or facts.verification.copied)


def _basis(facts: Facts, form: int) -> Iterator[str]:
    found = facts.verification
    assert found.basis is not None, "only results that hold have a page"
    source = "Basis, as signed by the publisher" if found.signed else "Basis"
    sentence = found.basis["sentence"]
    if _own(facts):
        sentence = worded(found.basis, own=False)
    elif form == format_2.FORMAT:
        sentence = format_2.sentence(facts.manifest.stop, found.basis)
    yield f"<p><strong>{source}:</strong> {shown(sentence)}.</p>"
    if not found.signed:
        yield (
            "<p><strong>Not signed by the publisher.</strong> Anybody who knows the job could "
            "have made these results with fresh keys.</p>"
        )


def _glance(facts: Facts) -> Iterator[tuple[str, str]]:
    found, course = facts.verification, facts.noted.course
    yield "units settled", f"{found.settled:,} of {found.units:,}"
    if found.failed:
        yield "units failed", f"{found.failed:,}"
    if _own(facts):
        yield "computed by the publisher", f"{_own(facts):,}"
    if facts.account.shares or not found.copied:
        yield "nodes that voted", f"{len(facts.account.shares):,}"
    if course is not None:
        if course.executions:
            yield (
                "executions by volunteers" if _own(facts) else "executions",
                f"{course.executions:,}",
            )
        if course.last_over_ms is not None and not found.open:
            yield "time", span((course.last_over_ms - course.published_ms) / 1000)
    energy = facts.noted.energy
    if energy is not None and energy.volunteers:
        yield "estimated energy", joules(energy.joules)


def joules(amount: float) -> str:
    """An energy for people."""
    return f"{amount:.3g} J" if amount < 10_000 else f"{amount / 3.6e6:.3g} kWh"


def _charts(facts: Facts) -> Iterator[str]:
    course, account = facts.noted.course, facts.account
    yield '<div class="charts">'
    if course is not None and course.progress:
        start = course.published_ms
        points = [(at - start, certified, over) for at, certified, over in course.progress]
        end_ms = max(points[-1][0], 1)
        drawn = progress(points, end_ms, sum(len(part.items) for part in facts.group.parts))
        yield _figure("Progress since publication", drawn)
    yield "<div>"
    if account.replicas and (_has_votes(facts) or not _own(facts)):
        noun = "vote" if _own(facts) else "answer"
        title = f"{noun.capitalize()}s per certified unit"
        rows = [
            (counted(replicas, noun), units, counted(units, "unit"))
            for replicas, units in account.replicas.items()
        ]
        rows = _merged(rows, "more", lambda units: counted(units, "unit"))
        yield _figure(title, bars(rows, title))
    if account.shares:
        votes = sum(share.votes for share in account.shares) or 1
        rows = [
            (f"\N{HORIZONTAL ELLIPSIS}{share.peer[-8:]}", share.votes, _part(share.votes, votes))
            for share in account.shares
        ]
        rows = _merged(rows, f"{len(rows) - BARS_MAX + 1:,} others", lambda n: _part(n, votes))
        yield _figure("Share of the votes, by node", bars(rows, "Share of the votes, by node"))
    yield "</div></div>"


def _merged(rows: list[Bar], name: str, text: Callable[[int], str]) -> list[Bar]:
    """Sum up the rows that do not fit into one bar called ``name``."""
    if len(rows) <= BARS_MAX:
        return rows
    rest = sum(value for _, value, _ in rows[BARS_MAX - 1 :])
    return [*rows[: BARS_MAX - 1], (name, rest, text(rest))]


def _part(value: int, whole: int) -> str:
    return f"{value:,} ({100 * value / whole:.3g} %)"


def _figure(title: str, drawn: str) -> str:
    return f"<figure><h3>{shown(title)}</h3>\n{drawn}\n</figure>"


# ---- what was asked, and what it rests on --------------------------------------------------------


def _course_rows(facts: Facts, form: int) -> Iterator[tuple[str, str]]:
    course, energy = facts.noted.course, facts.noted.energy
    if course is not None and course.first_certified_ms is not None:
        after = span((course.first_certified_ms - course.published_ms) / 1000)
        yield "first certificate", f"{after} after it was published"
    if course is not None and course.closed_ms is not None:
        yield "closed", shown(moment(course.closed_ms))
    if energy is not None and energy.volunteers:
        told = (
            f"about {joules(energy.joules)}, as {energy.volunteers:,} of "
            f"{counted(energy.earned, 'volunteer')} say; {energy.measured:,} of them measured it"
        )
        yield "energy", f"{told}; GPUs are left out" if form >= WHOLE_FORMAT else told


def _terms(facts: Facts, form: int) -> Iterator[str]:
    manifest, parts = facts.manifest, facts.jobs[: len(facts.group.parts)]
    each = (astuple(job.manifest.manifest.limits) for job in facts.jobs)
    limits = Limits(*map(max, zip(*each, strict=True)))
    inputs = size(sum(part.manifest.manifest.total_bytes for part in parts))
    batches = f" in batches of {batch}" if (batch := _batch(facts)) else ""
    models = dict.fromkeys(cid_sha256(job.manifest.manifest.model).hex() for job in facts.jobs)
    model = "SHA-256 " + ", ".join(f"<code>{one}</code>" for one in models)
    alternative = ", or the publisher's own execution" if _own(facts) else ""
    rows = [
        ("certification rule", shown(facts.verification.rule + alternative)),
        ("published", shown(moment(manifest.issued_ms))),
        ("by", f"<code>{shown(peer_text(manifest.publisher))}</code>"),
        ("job", f"<code>{facts.verification.job}</code>"),
        ("model", f"{size(manifest.model_bytes)}, {model}"),
        ("inputs", f"{counted(facts.verification.units, 'unit')}{batches}, {inputs}"),
        (
            "limits per unit",
            f"{size(limits.memory_bytes)} of memory, {span(limits.cpu_ms / 1000)} of processor "
            f"time, {size(limits.output_bytes)} of outputs",
        ),
    ]
    for word, members in (("parts", facts.group.parts), ("retries", facts.group.retries)):
        if members and len(facts.jobs) > 1:
            named = (f"<code>{job[:12]}</code> ({counted(len(n), 'unit')})" for job, n in members)
            rows.append((word, ", ".join(named)))
    again = facts.noted.retry_of
    if again is not None:
        told = f"{counted(len(again.items), 'unit')} that it left without an answer"
        rows.insert(4, ("retry of", f"<code>{again.job}</code>: {told}"))
    labels = manifest.labels
    if labels.licence:
        rows.append(("licence", shown(labels.licence)))
    if labels.known_subject != "other":
        rows.append(("subject", shown(labels.known_subject)))
    rows += _course_rows(facts, form)
    yield "<h2>Job terms</h2>"
    yield '<table class="terms"><tbody>'
    yield from (f'<tr><th scope="row">{name}</th><td>{value}</td></tr>' for name, value in rows)
    yield "</tbody></table>"


def _batch(facts: Facts) -> str:
    """Return the size of the batches; empty if there are none."""
    sizes = {job.batching.size for job in facts.jobs}
    return f"{'up to ' if len(sizes) > 1 else ''}{max(sizes):,}" if any(sizes) else ""


def _rests_on(facts: Facts) -> Iterator[str]:
    found = facts.verification
    facts_told = [
        (found.audited, "the publisher's own execution"),
        (found.single, "the vote of one node"),
        (
            found.newcomers if found.weighs else 0,
            "only votes of nodes with no reputation yet",
        ),
        (found.endorsed, "answers that differ in the last digits and were compared"),
    ]
    told = [f"<li>{counted(units, 'unit')}: {why}</li>" for units, why in facts_told if units]
    if not found.certified:
        return
    yield "<h2>How results were certified</h2>"
    if _own(facts):
        yield (
            f"<p>The publisher computed {counted(_own(facts), 'unit')} itself. No votes decided "
            "these: their certificate is the publisher's signed statement.</p>"
        )
        if not _has_votes(facts):
            return
    yield (
        "<p>Each node commits to its answer and reveals it after enough others have committed, "
        "which prevents copying. A certificate is the set of these signed votes.</p>"
    )
    if told:
        yield "<p>Some certified units are based on:</p><ul>"
        yield from told
        yield "</ul>"
    if found.ringers:
        yield (
            f"<p>The publisher knew {counted(found.ringers, 'answer')} beforehand, hidden among "
            "the others; every certified one of them is right.</p>"
        )


# ---- who, and where they differed ----------------------------------------------------------------


def _nodes(facts: Facts, form: int) -> Iterator[str]:
    shares = facts.account.shares
    if not shares:
        return
    stop = facts.manifest.stop
    unjudged = any(share.unjudged for share in shares)
    headings = ["node", "agreed", "overruled", *(["not judged"] if unjudged else [])]
    if form < VERDICTS_FORMAT:
        headings = ["node", "votes that count", "other answers"]
    if isinstance(stop, Confidence):
        headings += ["checks passed before", "credibility"]
        weighed = (
            "A vote's weight grows with the hidden checks that the node has passed for this "
            "publisher"
        )
        if facts.newest is not None:
            weighed += f" (trust snapshot {facts.newest.number:,})"
    else:
        weighed = "In this job every node's vote weighs the same"
    rows = []
    for share in shares[:PEERS_MAX]:
        row = [
            f'<code class="peer">{shown(share.peer)}</code>',
            f"{share.votes:,}",
            f"{share.against:,}",
            *([f"{share.unjudged:,}"] if unjudged else []),
        ]
        if isinstance(stop, Confidence):
            checks = passed(facts.newest, parse_peer(share.peer))
            right = 100 * float(credibility(checks, stop.faulty_ppm))
            row += [f"{checks:,}" if checks else "newcomer", f"{right:.6g} %"]
        rows.append(row)
    yield "<h2>Nodes</h2>"
    yield f"<p>{weighed}. A node is a key: several may have one owner.</p>"
    yield from _table(headings, rows, numbers=range(1, len(headings)))
    if len(shares) > PEERS_MAX:
        yield f'<p class="soft">and {len(shares) - PEERS_MAX:,} more.</p>'


def _disputes(facts: Facts, form: int) -> Iterator[str]:
    yield "<h2>Disagreements</h2>"
    if facts.account.disputed:
        yield from _resolved(facts.account)
    elif form < VERDICTS_FORMAT and not facts.verification.copied:
        yield "<p>None recorded: each certified unit has one answer.</p>"
    else:
        yield "<p>None recorded.</p>"
    if unjudged := sum(share.unjudged for share in facts.account.shares):
        yield (
            f"<p>Not judged: {counted(unjudged, 'answer')} with other bytes than the certified "
            "one. This job has a tolerance, so right answers can differ in their bytes. The "
            "evidence does not say whether these are within it.</p>"
        )


def _resolved(account: JobSummary) -> Iterator[str]:
    yield (
        f"<p>Nodes disagreed on {counted(account.disputed, 'certified unit')}. Each dispute was "
        "resolved as follows:</p>"
    )
    rows = [
        [
            _numbers(range(dispute.unit, dispute.unit + dispute.units)),
            f"{dispute.answers:,}",
            "the publisher, which ran the unit itself"
            if dispute.by_word
            else f"{counted(dispute.votes, 'vote')} against {len(dispute.against):,}",
            " ".join(
                f"<code>\N{HORIZONTAL ELLIPSIS}{shown(peer[-8:])}</code>"
                for peer in dispute.against
            ),
        ]
        for dispute in account.disputes
    ]
    yield from _table(["unit", "answers", "decided by", "overruled"], rows, numbers=(0, 1))
    if more := account.disputed - sum(dispute.units for dispute in account.disputes):
        yield f'<p class="soft">and {more:,} more.</p>'


def _failed_items(job: Examined) -> Iterable[tuple[int, str]]:
    failed = (line for line in job.lines if line.state == "failed")
    whole = ((item, line.reason or "") for line in failed for item in job.batching.span(line.unit))
    return (one for one in merge(whole, job.failures.items()) if job.is_used(one[0]))


def _failures(facts: Facts) -> Iterator[str]:
    if not (total := facts.verification.failed):
        return
    members = [*zip(facts.group.members, facts.jobs, strict=True)]
    failed = (
        (member.items[item], reason)
        for member, job in (members[-1:] if facts.group.retries else members)
        for item, reason in _failed_items(job)
    )
    rows = [
        [f"{unit:,}", _name(facts, unit), f"<bdi>{shown(reason)}</bdi>"]
        for unit, reason in islice(failed, PEERS_MAX)
    ]
    yield "<h2>Failed units</h2>"
    yield "<p>These have no answer. The reasons are stated by the publisher.</p>"
    yield from _table(["unit", "input", "reason"], rows, numbers=(0,))
    if total > len(rows):
        yield f'<p class="soft">and {total - len(rows):,} more.</p>'


# ---- every unit ----------------------------------------------------------------------------------


def _units(facts: Facts) -> Iterator[str]:
    lines = [
        (
            line,
            member.items[items.start : items.stop],
            job.votes(line),
            _overruled(job, verdicts, line),
        )
        for member, job, verdicts in zip(
            facts.group.members, facts.jobs, facts.verdicts, strict=True
        )
        for line in job.lines
        if line.state == "settled" or not facts.group.retries or job is facts.jobs[-1]
        for items in [job.batching.span(line.unit)]
    ]
    lines.sort(key=lambda one: one[1][0])
    if not lines:
        return
    yield "<h2>Certificates</h2>"
    yield f"<details{' open' if len(lines) <= OPEN_ROWS else ''}>"
    units = counted(sum(len(items) for _, items, *_ in lines), "unit")
    each = f", one certificate for each batch of {batch}" if (batch := _batch(facts)) else ""
    yield f"<summary>{units}{each}</summary>"
    rows = (_unit_row(facts, *line) for line in lines[:ROWS_MAX])
    headings = ["unit", "input", "state", "answer (digest)", "for", "against"]
    yield from _table(headings, rows, numbers=(0, 4, 5))
    if len(lines) > ROWS_MAX:
        yield (
            f'<p class="soft">and {len(lines) - ROWS_MAX:,} more, listed in the evidence: '
            "<code>certificates.jsonl</code>.</p>"
        )
    yield "</details>"


def _overruled(job: Examined, verdicts: Verdicts, line: UnitLine) -> int:
    """Count the votes against a unit's certified answer."""
    if line.unit not in job.answers:  # its line proves nothing, so it may name missing frames
        return len(line.against)
    authors = (job.frames[ref.frame].frame.author for ref in job.answers[line.unit].against)
    return sum(verdicts.on(line.unit, peer) == "overruled" for peer in authors)


def _unit_row(
    facts: Facts, line: UnitLine, items: Sequence[int], votes: int, against: int
) -> list[str]:
    answer = f"<code>{line.digest[:16]}</code>" if line.digest else ""
    names = [_name(facts, unit) for unit in sorted({items[0], items[-1]})]
    return [
        _numbers(items),
        " to ".join(filter(None, names)),
        shown(line.state),
        answer,
        "publisher" if line.audit is not None and not votes else f"{votes:,}",
        f"{against:,}",
    ]


def _numbers(items: Sequence[int]) -> str:
    return f"{items[0]:,}\N{EN DASH}{items[-1]:,}" if len(items) > 1 else f"{items[0]:,}"


def _name(facts: Facts, unit: int) -> str:
    names = facts.noted.names
    return f"<bdi>{shown(names[unit][:200])}</bdi>" if unit < len(names) else ""


def _table(
    headings: Sequence[str], rows: Iterable[Sequence[str]], numbers: Iterable[int]
) -> Iterator[str]:
    """A table of cells that are HTML already; columns in ``numbers`` stand to the right."""
    right = frozenset(numbers)
    marks = [' class="number"' if place in right else "" for place in range(len(headings))]
    yield '<div class="wide"><table><thead><tr>'
    yield "".join(f"<th{mark}>{name}</th>" for mark, name in zip(marks, headings, strict=True))
    yield "</tr></thead><tbody>"
    for row in rows:
        cells = (f"<td{mark}>{cell}</td>" for mark, cell in zip(marks, row, strict=True))
        yield f"<tr>{''.join(cells)}</tr>"
    yield "</tbody></table></div>"


# ---- how to check it -----------------------------------------------------------------------------


def _verify(facts: Facts, evidence: str, first: bool) -> Iterator[str]:
    publisher = peer_text(facts.manifest.publisher)
    yield "<h2>Verify it yourself</h2>"
    yield (
        "<p>This page includes its evidence: the signed job, the trust snapshots, and every signed "
        "vote. With p2pfleet installed, and without any network,</p>"
    )
    yield f"<pre><code>p2pfleet verify PAGE.html --publisher {shown(publisher)}</code></pre>"
    yield (
        "<p>recomputes every certificate from it, and checks the text of this page. The outputs "
        "are not included; if you have the results folder, add <code>--results DIR</code> to "
        "check them too.</p>"
    )
    yield f"<p>{evidence}</p>"
    if facts.verification.signed:
        yield (
            "<p>The publisher signed the state and digest of every unit, the input names, the "
            "audit counts, the times and the energy. The signature does not show who owns the "
            "key: get the publisher's peer id from a source that you trust, since anybody can "
            "make a whole page with fresh keys.</p>"
        )
        return
    if not first:
        yield "<p>These results are unsigned, so that command exits with code 3 at best.</p>"
    yield (
        "<p>Verification shows which keys signed these answers for this publisher, not who owns "
        "them: get the publisher's peer id from a source that you trust, since anybody can make a "
        "whole page with fresh keys. Times, energy, the names of inputs and the reasons of "
        f"failures are the publisher's notes (<code>{REPORT}</code>).</p>"
    )
