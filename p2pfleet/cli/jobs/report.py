"""``job report``: write a job's outcome as one HTML page, e.g. for a paper's appendix."""

from pathlib import Path

import click

from p2pfleet.cli.jobs.reattach import collectable_job
from p2pfleet.cli.jobs.session import with_job_node
from p2pfleet.cli.jobs.waiting import verify_command
from p2pfleet.cli.options import located, parse_job_text
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.core.errors import ExitCode, suggest, usage_error
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.evidence.folder import check_writable
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.scratch import scratch_folder
from p2pfleet.ports.control import Link


@click.command(epilog=exit_codes(ExitCode.NO_NODE, ExitCode.NO_PEERS))
@click.argument("job_id", metavar="[ID]", type=parse_job_text, required=False)
@click.option(
    "--html", "file", required=True, metavar="FILE", help="Where to write the report.",
    type=click.Path(path_type=Path, dir_okay=False),
)  # fmt: skip
@click.option(
    "--results", metavar="DIR", type=click.Path(path_type=Path, file_okay=False),
    help="Report on this results folder; needs no node.",
)  # fmt: skip
@located
def report(
    output: Output, place: DataDir, job_id: str | None, file: Path, results: Path | None
) -> None:
    """Write an HTML report of a job, with the evidence embedded.

    The report is one printable file without scripts or network requests. Readers can check it
    offline with 'p2pfleet verify FILE'. It covers all parts and retries of the job, and does not
    contain the outputs.
    """
    if (job_id is None) == (results is None):
        raise usage_error(
            "A report covers exactly one job.",
            suggest(
                "Give either its ID ('{}'), or a results folder with --results DIR.", "job list"
            ),
        )
    if file.suffix.lower() not in (".html", ".htm"):
        raise usage_error(f"{file} does not end in .html.", "Choose a name that does.")
    check_writable(file)
    from p2pfleet.evidence.report.build import make_page
    from p2pfleet.publishing.command.job_report import page_of_job
    from p2pfleet.tables.outputs.output_guard import OutputGuard

    async def body(link: Link) -> str:
        import trio

        from p2pfleet.publishing.command.single_file import ThreadLink

        job = await collectable_job(link, output, job_id or "")
        with scratch_folder(place.folder) as scratch, output.while_busy(lambda: f"writing {file}"):
            return await trio.to_thread.run_sync(
                page_of_job, ThreadLink(link), place.folder, job, scratch
            )

    page = make_page(results, outputs=True) if results else with_job_node(output, place, body)
    guard = OutputGuard(lambda text: output.note(f"note: {text}"))
    with os_errors_explained(file):
        file.parent.mkdir(parents=True, exist_ok=True)
        with guard.replacing(file.absolute()) as part:
            octets = part.write_bytes(page.encode())
    output.result(
        {"file": str(file.absolute()), "bytes": octets, **guard.fields()},
        [f"report: {file}", f"check it: {verify_command(file, place)}"],
    )
