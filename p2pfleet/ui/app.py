"""The dashboard's routes. GET reads a page's views; only POST changes anything."""

import html
import math
import time
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import msgspec
import segno
import trio
from prometheus_client import CONTENT_TYPE_LATEST
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import FileResponse, Response
from starlette.routing import Route

from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.installation.build import described
from p2pfleet.local.own_jobs import as_local, why_idle
from p2pfleet.ports.replies.jobs import JOBS, JobView
from p2pfleet.ports.replies.node import Status
from p2pfleet.ports.replies.sandbox import DEVICE_PAIR
from p2pfleet.ui import members, pages
from p2pfleet.ui.certificate import certificate
from p2pfleet.ui.downloads import Downloads
from p2pfleet.ui.fleet import CONTROLS, Fleet
from p2pfleet.ui.job_page import JobPages
from p2pfleet.ui.metrics import exposition
from p2pfleet.ui.profile import ProfileRequest, run_profile
from p2pfleet.ui.reader import NodeReader
from p2pfleet.ui.release_check import is_metered
from p2pfleet.ui.upkeep import Upkeep, UpkeepRequest

STATIC: Final = Path(__file__).with_name("static")
MEDIA_TYPES: Final = {
    ".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml",
}  # fmt: skip
BODY_MAX_BYTES: Final = 256 * 1024
NODE_METHODS: Final = (
    "pause", "finish", "resume", "configure", "share", "cancel", "retry", "device_pair_cancel",
    "device_remove", "project_ban", "project_unban", "trust", "untrust", "job_pause", "job_resume",
    "job_set", "car_try", "car_cancel", "car_save",
)  # fmt: skip
CHANGED_BY_ACTIONS: Final = (
    "status", "job", "jobs", "settings", "work", "timeline", "members", "invitations", "names",
    "volunteers", "car",
)  # fmt: skip


class _Query(msgspec.Struct):
    page: Literal["machine", "jobs", "job", "network", "settings"] = "machine"
    node: str | None = None
    job: Annotated[str, msgspec.Meta(max_length=64)] = ""
    start: int = 0
    end: int | None = None
    unit: int | None = None
    followed: bool = False


class _Action(msgspec.Struct, forbid_unknown_fields=True):
    node: str | None = None
    params: dict[str, Any] = {}


class _UpkeepAction(msgspec.Struct):
    params: UpkeepRequest


class Dashboard:
    """The Starlette ``app`` for a fleet. It must be served behind ``access.Guard``.

    ``used_s`` is when a page or the launcher last asked, on the monotonic clock.
    """

    def __init__(
        self, fleet: Fleet, upkeep: Upkeep | None, launch_token: Callable[[], str]
    ) -> None:
        self.used_s = time.monotonic()
        self._upkeep, self._launch_token = upkeep, launch_token
        self.downloads = Downloads()
        self._fleet = fleet
        self._jobs = JobPages()
        self._files = {
            path.name: (path.read_bytes(), MEDIA_TYPES[path.suffix])
            for path in STATIC.iterdir()
            if path.suffix in MEDIA_TYPES
        }
        self.app = Starlette(
            routes=[
                Route("/api/view", self._view),
                Route("/api/actions/{name}", self._action, methods=["POST"]),
                Route("/api/launch", self._launch, methods=["POST"]),
                Route("/download/{key}", self._download),
                Route("/metrics", self._metrics),
                Route("/", self._page),
                Route("/{name:path}", self._static),
            ],
            exception_handlers={P2pfleetError: _refusal},
        )

    async def _page(self, request: Request) -> Response:
        page, media_type = self._files["index.html"]
        filled = f'data-token="{html.escape(request.scope["token"])}"'.encode()
        return Response(page.replace(b'data-token=""', filled), media_type=media_type)

    async def _static(self, request: Request) -> Response:
        found = self._files.get(request.path_params["name"])
        if found is None:
            raise HTTPException(404)
        return Response(found[0], media_type=found[1])

    async def _launch(self, _: Request) -> Response:
        self.used_s = time.monotonic()
        if self._upkeep:
            self._upkeep.forget_offer()
        return _json(self._launch_token())

    def _view(self, request: Request) -> Response:
        self.used_s = time.monotonic()
        upkeep = self._upkeep.view() if self._upkeep else None
        if upkeep and upkeep["operation"]:  # the node and the files may be changing
            return _json({"upkeep": upkeep})
        query = _parsed(dict(request.query_params), _Query)
        member = self._fleet.viewed(query.node)
        found = pages.frame(self._fleet, member, query.page)
        found["upkeep"] = upkeep
        if self._upkeep and (found["absent"] or {}).get("stopped"):
            start = member.reader.in_background("service", self._upkeep.start_command, 5, wait_s=2)
            found["startable"] = bool(start.value)
        status: Status | None = found["status"]
        running = status is not None
        if self._upkeep:
            found["newer_release"] = self._upkeep.releases.newer(metered=is_metered(status))
        if query.page == "network":
            found |= pages.network_page(self._fleet, member, status)
        if running and query.page in ("machine", "settings"):
            found |= pages.machine_page(self._fleet, member)
            if upkeep and (other := described(status)) != upkeep["version"]:
                found["warnings"].append(
                    f"The node runs p2pfleet {other}, and this dashboard {upkeep['version']}. "
                    "Restart the one that has run since before the upgrade."
                )
        elif query.page in ("job", "jobs", "network"):
            found |= self._job_views(member.reader, running, query)
        return _json(found)

    def _job_views(self, own: NodeReader, running: bool, query: _Query) -> dict[str, Any]:
        """Read the jobs of a page from their node, or without one from its data folder."""
        reader = own if running else own.stored()
        found: dict[str, Any] = {"jobs": self._jobs.jobs(reader) if reader else []}
        if query.page == "jobs":
            # An empty list would claim that a node of another release has no jobs.
            error = reader and reader.entry(JOBS, math.inf).error
            if running and error and error.code != ExitCode.NO_NODE:
                raise error.with_traceback(None)
            local = [job for one in self._fleet.local_readers() for job in self._local_jobs(one)]
            local.sort(key=lambda job: -job.get("published_ms", 0))
            return found | {"local_jobs": local}
        if local_reader := self._fleet.local_reader(query.job):
            reader, idle = _local_source(local_reader)
            running, found["folder_option"] = not idle, ""
        if reader and query.page == "job":
            found |= self._jobs.job(reader, query.job, query.start, query.end)
            if local_reader and found.get("job"):
                found["job"] = as_local(found["job"], idle)
        elif reader:
            found["certificate"] = certificate(
                reader, self._jobs.jobs(reader), query.job, query.unit, query.followed
            )
        return found | {"live": running}

    def _local_jobs(self, live: NodeReader) -> list[JobView]:
        reader, idle = _local_source(live)
        jobs = self._jobs.jobs(reader) if reader else []
        return [as_local(job, idle) for job in jobs if job["own"]]

    async def _action(self, request: Request) -> Response:
        body = bytearray()
        async for chunk in request.stream():
            body += chunk
            if len(body) > BODY_MAX_BYTES:
                raise HTTPException(413, f"A request has at most {BODY_MAX_BYTES} bytes.")
        action, name = _parsed(bytes(body), _Action), request.path_params["name"]
        return _json(await trio.to_thread.run_sync(self._act, name, action, abandon_on_cancel=True))

    def _act(self, name: str, action: _Action) -> Any:
        if name == "upkeep":
            if self._upkeep is None:
                raise HTTPException(
                    403, "This dashboard cannot start, leave, upgrade or uninstall."
                )
            self._upkeep.begin(_parsed(msgspec.json.encode(action), _UpkeepAction).params)
            return {}
        params = action.params
        local = self._fleet.local_reader(str(params.get("job", "")))
        reader = local or self._fleet.member(action.node).reader
        try:
            if name in ("configure", "doctor", "profile", "car_save"):
                reader.forget("doctor")
            if name in NODE_METHODS:
                return reader.call(name, **params)
            if name == "device_pair":
                made = DEVICE_PAIR.call_sync(reader, **params)
                rows = segno.make_qr(made["url"], error="m").matrix
                return {**made, "qr": ["".join(map(str, row)) for row in rows]}
            if name == "invite":
                return members.invite(reader.folder, _parsed(params, members.Invite))
            if name == "remove":
                return members.remove(reader.folder, _parsed(params, members.Remove))
            if name == "profile":
                return run_profile(reader.folder, _parsed(params, ProfileRequest))
            if name == "download":
                key = self.downloads.prepare(
                    reader, str(params.get("job")), str(params.get("kind"))
                )
                return {"url": f"download/{key}"}
            if name == "publish":
                return {"job": self._fleet.publish()}
            if name in CONTROLS:
                self._fleet.control(action.node, name)
            elif name != "doctor":
                raise HTTPException(404)
            return {}
        finally:
            # The projects of a machine share its settings.
            for one in (reader, *(member.reader for member in self._fleet.members())):
                one.forget(*CHANGED_BY_ACTIONS)

    def _download(self, request: Request) -> Response:
        found = self.downloads.take(request.path_params["key"])
        if found is None:
            raise HTTPException(404, "This download has expired. Request it again on the page.")
        path, cleanup = found
        return FileResponse(path, filename=path.name, background=BackgroundTask(cleanup.close))

    def _metrics(self, _: Request) -> Response:
        return Response(exposition(self._fleet), media_type=CONTENT_TYPE_LATEST)


def _local_source(live: NodeReader) -> tuple[NodeReader | None, str]:
    """Return the reader for a folder of ``--local``, and why no command computes there."""
    idle = why_idle(live.folder)
    return live.stored() if idle else live, idle


def _parsed[Parsed](given: bytes | dict[str, Any], kind: type[Parsed]) -> Parsed:
    try:
        if isinstance(given, bytes):
            return msgspec.json.decode(given, type=kind)
        return msgspec.convert(given, kind, strict=False)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        message = f"The request is invalid: {str(error)[:200]}."
        raise usage_error(message, "Reload the page.") from error


def _json(document: Any, status: int = 200) -> Response:
    return Response(msgspec.json.encode(document), status, media_type="application/json")


def _refusal(_: Request, error: Exception) -> Response:
    assert isinstance(error, P2pfleetError)
    problem = {"message": error.message, "advice": error.advice, "code": int(error.code)}
    return _json({"error": problem}, 503 if error.code == ExitCode.NO_NODE else 400)
