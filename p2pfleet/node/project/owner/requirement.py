"""Check, sign and recover the versions that a project's owner requires."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from p2pfleet import __version__
from p2pfleet.adapters.store import JsonFile
from p2pfleet.config.network_file import NETWORK_FILE, load_network, save_network
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.core.rules.required import RELEASE, RUNTIME, Required, is_any
from p2pfleet.node.data_dir import is_on
from p2pfleet.node.project.description import Project, read_project, sign_project
from p2pfleet.node.project.description.files import project_lock
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.runtime.crypto.requirements import with_requirement
from p2pfleet.runtime.crypto.signing import Signer


def parse_version(option: str, text: str) -> str:
    """Read ``--release`` or ``--onnxruntime``; empty for 0. Raises :class:`P2pfleetError`."""
    version, release = text.strip().lower().removeprefix("v"), option == "--release"
    if release and RUNTIME.fullmatch(version):
        version += ".0" * (2 - version.count("."))
    if not (RELEASE if release else RUNTIME).fullmatch(version):
        example = __version__ if release else "1.32.1"
        raise usage_error(
            f"{option} {text!r:.60} is not a valid version.",
            f"Give the lowest version that may compute, as in {example}.",
        )
    return "" if is_any(version) else version


def in_force(folder: Path, project: Project) -> Required:
    """Return the project's requirement, with that of its network file."""
    signed = load_network(folder / NETWORK_FILE).requirement
    return project.required.with_runtime(signed.onnxruntime if signed else "")


def sign_required(
    folder: Path, known: Project, signer: Signer, required: Required, now_ms: int
) -> Project:
    """Sign ``required`` in the description, and in the network file, which may have another.

    Raises:
        P2pfleetError: ``signer`` is not the owner, or the description has no room.
    """
    project = sign_project(folder, known.parameters, signer, now_ms, required=required)
    file, runtime = folder / NETWORK_FILE, required.onnxruntime or "0"
    with project_lock(folder):
        save_network(file, with_requirement(load_network(file), signer, runtime, now_ms))
    _own(folder).save(required)
    return project


def require_runtime(
    folder: Path, file: Path, onnxruntime: str, now_ms: int
) -> tuple[NetworkFile, Path | None, Project | None]:
    """Sign an ONNX Runtime version into the network ``file``, with the key in ``folder``.

    Returns:
        The new network; the data folder that has the requirement too, if one is on that network;
        and the new description of that folder's project, if it has one.
    """
    signer = folder_key(folder, existing=True)
    network = with_requirement(load_network(file), signer, onnxruntime, now_ms)
    # The key may be kept apart from the node whose file this is.
    homes = [one for one in (folder, file.parent) if (one / "identity.key").exists()]
    home = next((one for one in homes if is_on(one, network)), None)
    project = None if home is None else read_project(home)
    if home is not None and project is not None:
        known = project.required
        kept = Required(known.release, "", known.reason if known.release else "")
        project = sign_required(home, project, signer, kept.with_runtime(onnxruntime), now_ms)
        network = replace(network, requirement=load_network(home / NETWORK_FILE).requirement)
    save_network(file, network)
    if home is not None and project is None:
        own = load_network(home / NETWORK_FILE)
        save_network(home / NETWORK_FILE, replace(own, requirement=network.requirement))
    return network, home, project


def recovered_requirement(folder: Path, seen: Sequence[Project]) -> tuple[Required, str]:
    """Return the requirement that a recovery keeps, and what to tell the owner of it.

    A thief may have lifted or written the one that is ``seen``. So the one that was made in
    ``folder`` comes first, and of another only the versions are kept.
    """
    own, advice = None, "Check it with 'p2pfleet project require'."
    with suppress(P2pfleetError):
        own = _own(folder).load()
    last = max(seen, key=lambda one: one.description.issued_ms).required if seen else None
    if own is not None:
        other = f" Its last description required {last.text}." if last and last != own else ""
        note = f"The project requires {own.text}, as you last set it here.{other} {advice}"
        return own, note if own or other else ""
    if last:
        note = f"The project still requires {last.text}. The reason is dropped, since a thief may"
        return replace(last, reason=""), f"{note} have written it. {advice}"
    return Required(), f"If the project required a version, that may be lost. {advice}"


def _own(folder: Path) -> JsonFile[Required | None]:
    return JsonFile(folder / "required.json", None, "Delete it.", Required | None)
