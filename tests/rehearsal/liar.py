"""Run p2pfleet as a volunteer would who has changed it to falsify embeddings.

It is honest until the file ``lies`` exists in its working folder, and adds a line there for each
lie. A false vector has the right numbers in the wrong order, so only an execution can expose it.
"""

from pathlib import Path

from msgspec.structs import replace

from p2pfleet.cli.main import main
from p2pfleet.core.wire.tensors import decode_bundle, encode_bundle
from p2pfleet.node import app, machine

LIES = Path("lies").absolute()


def falsify(bundle):
    tensors = decode_bundle(bundle, len(bundle))
    if not LIES.exists() or any(one.dtype != "float32" for one in tensors):
        return bundle
    with LIES.open("a") as file:
        print(tensors[0].shape[0], file=file)
    return encode_bundle(tuple(replace(one, data=one.data[4:] + one.data[:4]) for one in tensors))


if __name__ == "__main__":
    machine.flip = falsify
    app.open_machine = lambda *given: machine.open_machine(*given[:-1], liar=True)
    main()
