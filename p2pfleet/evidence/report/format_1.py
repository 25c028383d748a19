"""The wording of format 1 reports, which ``verify`` must reproduce byte for byte.

When you reword the page, add the change here. Every key must contain markup, so that it cannot
match text from the job, which is escaped.
"""

VERSION = "0.1.0"
"""The release that wrote format 1."""

WORDING = {
    ": job report</title>": ": report of a job</title>",
    "<dt>estimated energy": "<dt>energy, about",
    "<h3>Progress since publication": "<h3>Progress since it was published",
    "<h3>Answers per certified unit": "<h3>Answers that a certified unit has",
    '="Answers per certified unit': '="Answers a certified unit has',
    "<h2>Job terms": "<h2>What was asked for",
    '">certification rule</th>': '">a unit is certified by</th>',
    '">limits per unit</th>': '">a unit may take</th>',
    "<h2>How results were certified": "<h2>What the results rest on",
    "<p>Each node commits to its answer and reveals it after enough others have committed, which "
    "prevents copying.": (
        "<p>A node first commits to its answer, sealed, and opens it when enough others have "
        "committed as well: nobody can copy."
    ),
    "<p>Some certified units are based on:": "<p>Of the certified units rest on",
    "the publisher's own execution</li>": "the publisher's own word: it ran them itself</li>",
    "only votes of nodes with no reputation yet</li>": (
        "votes of newcomers alone, of whom the publisher had no record</li>"
    ),
    "<p>A vote's weight grows with the hidden checks that the node has passed for this publisher": (
        "<p>The more hidden checks a node had passed before by the publisher's record, the more "
        "its vote weighs"
    ),
    '">credibility</th>': '">taken to be right in</th>',
    "<p>None recorded:": "<p>None that a certificate tells of:",
    "<p>Nodes disagreed on ": "<p>To ",
    ". Each dispute was resolved as follows:</p>": (
        " somebody gave another answer. What decided, and who was overruled:</p>"
    ),
    "The reasons are stated by the publisher.</p>": "The reasons are the publisher's word.</p>",
    "listed in the evidence: <code>": "which stand in the evidence: <code>",
    "<p>This page includes its": "<p>Nobody has to believe this page. It carries its",
    "checks the text of this page. The outputs are not included; if you have the results folder, "
    "add <code>--results DIR</code> to check them too.": (
        "holds the text of this page against the result. The outputs are not in here; whoever has "
        "the results folder adds <code>--results DIR</code>, and each output is held against its "
        "certificate as well."
    ),
    "<p>Verification shows which keys signed these answers for this publisher, not who owns them: "
    "get the publisher's peer id from a source that you trust,": (
        "<p>That shows that these keys signed these answers for this publisher. It does not show "
        "who they are: ask the publisher for its peer id in another way,"
    ),
}


def reworded(page: str) -> str:
    """Replace the current wording of ``page`` with that of format 1."""
    for current, old in WORDING.items():
        page = page.replace(current, old)
    return page
