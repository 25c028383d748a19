"""Turn the ``@rpc`` methods of a service into methods of the control socket.

A method's signature is its whole declaration. msgspec checks the request's parameters against the
annotations, rejects unknown ones, and converts the reply to JSON types. Two forms are special:

* A parameter of type ``JobId`` arrives as a prefix of the id in hex.
* A positional-only parameter receives all parameters of the request as one value.
"""

import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from types import NoneType
from typing import Any, get_type_hints

import msgspec

from p2pfleet.adapters.control.server import Method
from p2pfleet.core.errors import DiskTrouble, ForeignJob, usage_error
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.notes import Note
from p2pfleet.durable_file import explain_os_error
from p2pfleet.publishing.records.earlier_keys import archived_job

Handler = Callable[..., Awaitable[Any]]
_declared: set[Handler] = set()


def rpc[H: Handler](handler: H) -> H:
    """Offer a service's method on the control socket, under its own name."""
    _declared.add(handler)
    return handler


def rpc_methods(
    services: Iterable[object], find_job: Callable[[str], JobId], data_dir: Path = Path()
) -> dict[str, Method]:
    """Return the ``@rpc`` methods of ``services`` by name; ``find_job`` resolves an id prefix.

    A disk's error that names no file is reported as one of ``data_dir``.
    """
    return {
        name: _checked(getattr(service, name), find_job, data_dir)
        for service in services
        for name, member in inspect.getmembers_static(type(service))
        if inspect.isfunction(member) and member in _declared
    }


def _checked(handler: Handler, find_job: Callable[[str], JobId], data_dir: Path) -> Method:
    types = get_type_hints(handler, include_extras=True)
    declared = inspect.signature(handler).parameters.values()
    whole = next((types[one.name] for one in declared if one.kind is one.POSITIONAL_ONLY), None)
    jobs = [one.name for one in declared if types[one.name] is JobId]
    fields = [
        (
            one.name,
            str if one.name in jobs else types[one.name],
            msgspec.NODEFAULT if one.default is one.empty else one.default,
        )
        for one in declared
    ]
    kind = whole or msgspec.defstruct(handler.__name__, fields, forbid_unknown_fields=True)

    async def method(params: Mapping[str, Any]) -> Any:
        try:
            request = msgspec.convert(params, kind)
        except msgspec.ValidationError as error:
            raise usage_error(
                f"The request {handler.__name__!r} is invalid: {error}.",
                "If the command and the node are of different releases, restart the node.",
            ) from error
        try:
            if whole:
                reply = await handler(request)
            else:
                found = {name: find_job(getattr(request, name)) for name in jobs}
                reply = await handler(**msgspec.structs.asdict(request) | found)
        except ForeignJob as error:
            # Peers tell a node of its earlier key's jobs as they do of anybody's.
            raise archived_job(data_dir, error.job) or error from None
        except OSError as error:
            explained = explain_os_error(error, Path(str(error.filename or data_dir)))
            if isinstance(explained, DiskTrouble):
                raise explained from error
            raise
        if types["return"] is NoneType:
            return {}
        return msgspec.to_builtins(reply, str_keys=True, enc_hook=Note.as_json)

    return method
