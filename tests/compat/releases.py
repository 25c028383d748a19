"""The releases and their commits, oldest first."""

RELEASES = {
    "0.1.0": "163c5ea",
    "0.2.0": "14400b0",
    "0.3.0": "645a7a3",
    "0.4.0": "150d2d1",
    "0.5.0": "bfcd60c",
    "0.6.0": "745e8d8",
    "0.7.0": "68c8cb4",
}
PREVIOUS = list(RELEASES)[-1]


def since(first: str) -> list[str]:
    """Return a release and all later ones."""
    names = list(RELEASES)
    return names[names.index(first) :]


def before(first: str) -> list[str]:
    """Return the releases that ``since`` leaves out."""
    return [name for name in RELEASES if name not in since(first)]
