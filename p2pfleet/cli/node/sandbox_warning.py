"""Warn before consent that this machine would run no stranger's job, and offer a browser."""

import click

from p2pfleet.cli.output import Output
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.node.agreement.sandbox_check import check_sandbox, native_grade, with_browser
from p2pfleet.system import HAS_NAMESPACES


def warn_of_sandbox(
    output: Output, config: NodeConfig, how: str, asks: bool, trusts: bool = False
) -> NodeConfig:
    """Say so if the node would run no stranger's job, and offer the browser if that would.

    Args:
        output: Where to say it.
        config: The configuration to check.
        how: What the user does to choose the browser later.
        asks: Whether to ask about the browser now.
        trusts: Whether the user is about to trust a project.

    Returns:
        ``config``, with the browser if the user chose it. Nothing is saved.
    """
    check = check_sandbox(config)
    if check.problem:
        from p2pfleet.node.project.folders import project_folders
        from p2pfleet.node.project.trust import trust_obstacle, trusted_in

        offered = HAS_NAMESPACES and not trust_obstacle(config, native_grade())
        trusts = offered and bool(trusts or trusted_in(project_folders(config.data_dir)))
        some = trusts or config.trusted_publishers or not HAS_NAMESPACES
        jobs = "untrusted jobs" if some else "jobs"
        output.note(f"Warning: this machine would run no {jobs}, because {check.problem}")
        if offered and not some:
            output.note(
                "Grade C is enough for publishers that you trust with your files. To trust a "
                "project's, use 'p2pfleet join' with --trust, or later 'p2pfleet work trust'."
            )
    if check.browser:
        offer = "The node can run most jobs in a browser's sandbox instead, more slowly."
        output.note(offer if asks else f"{offer} To choose that, {how}.")
        if asks and click.confirm("Use the browser?", default=True, err=True):
            return with_browser(config)
    return config
