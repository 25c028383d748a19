"""Create a data folder's identity, reporting progress while its puzzle is solved."""

from pathlib import Path

from p2pfleet.cli.output import Output
from p2pfleet.core.model.amounts import duration
from p2pfleet.core.model.network import NetworkFile, plain_name

_SAY_EVERY_S = 15.0
_KEY = "identity.key"


def make_identity(output: Output, folder: Path, network: NetworkFile, file: str = _KEY) -> bytes:
    """Return the seed of the identity in ``folder``, first creating one that fits ``network``.

    A KeyboardInterrupt leaves nothing behind. Raises :class:`P2pfleetError` if the identity cannot
    be used, is lost, or was made for another network.
    """
    from p2pfleet.adapters.store import load_or_create_identity
    from p2pfleet.node.renewal import NEXT_FILE, other_key_warning

    name, bits, said = plain_name(network.parameters.name), network.parameters.puzzle_bits, 0.0

    def progress(drawn: int, seconds: float) -> None:
        nonlocal said
        # The search is memoryless: the expected time does not shrink as it goes on.
        expected = 2**bits * seconds / drawn
        if not said:
            output.note(
                f"generating an identity for the network {name}: about "
                f"{duration(max(1.0, expected))} on average"
            )
        elif seconds - said >= _SAY_EVERY_S:
            output.note(f"still generating the identity ({duration(seconds)} so far)")
        else:
            return
        said = seconds

    if file == _KEY and (warning := other_key_warning(folder)):
        output.note(f"warning: {warning}")
    if not (folder / file).exists() and (folder / NEXT_FILE).exists():
        file = NEXT_FILE  # the node adopts it
    return load_or_create_identity(folder / file, network.terms, progress)
