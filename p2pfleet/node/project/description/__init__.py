"""A project's signed description: its document, its files in a data folder, and its download."""

from p2pfleet.node.project.description.document import (
    MAX_DOCUMENT_BYTES,
    PROJECT_FILE,
    Project,
    parse_project,
)
from p2pfleet.node.project.description.files import (
    check_owner,
    keep_project,
    pins,
    put_project,
    read_project,
    sign_description,
    sign_project,
)

__all__ = [
    "MAX_DOCUMENT_BYTES", "PROJECT_FILE", "Project", "check_owner", "keep_project", "parse_project",
    "pins", "put_project", "read_project", "sign_description", "sign_project",
]  # fmt: skip
