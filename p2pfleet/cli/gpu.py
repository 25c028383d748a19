"""``generate --gpu``: find the GPUs, and run their volunteer while the job runs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfleet.cli.convert import converter
from p2pfleet.cli.output import Output
from p2pfleet.core.errors import usage_error

if TYPE_CHECKING:
    from p2pfleet.config.devices import DevicesConfig
    from p2pfleet.ports.control import Link
    from p2pfleet.ports.replies.jobs import SubmitReply

    Start = Callable[[Link], Awaitable[SubmitReply]]


def find_gpus(
    output: Output, data_dir: Path, yes: bool, detach: bool, warn: Callable[[str], None]
) -> DevicesConfig | None:
    """Return the settings of this machine's GPUs; ``None``, with a warning, if it has none."""
    from p2pfleet.local.gpu_volunteer import usable_gpus

    if detach:
        raise usage_error(
            "--gpu conflicts with --detach: the GPU computes only while this command runs.",
            "Remove one of these options.",
        )
    output.fields["gpu"] = None
    return usable_gpus(data_dir, converter(output, yes, warn=warn))


@contextmanager
def with_gpus(
    output: Output,
    data_dir: Path,
    devices: DevicesConfig,
    chosen: Sequence[str],
    warn: Callable[[str], None],
    start: Start,
) -> Iterator[Start]:
    """Yield ``start`` with the GPUs' volunteer joining first, and finally say what it has done."""
    from p2pfleet.local.gpu_volunteer import GpuVolunteer, share_text

    async def start_beside_gpu(link: Link) -> SubmitReply:
        await volunteer.join(link, chosen)
        return await start(link)

    with closing(GpuVolunteer(data_dir, devices, warn)) as volunteer:
        yield start_beside_gpu
        output.fields["gpu"] = seen = volunteer.finish()
        output.note(share_text(seen))
