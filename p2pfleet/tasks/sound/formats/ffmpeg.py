"""Decode one sound track with an installed ffmpeg, and locate damage by its log.

A filter prints each frame's time into the log, so that ffmpeg's errors stand between two times.
"""

import os
import re
import struct
import subprocess
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack
from math import inf
from pathlib import Path
from typing import NamedTuple

import numpy as np

from p2pfleet.system.processes import DETACHED
from p2pfleet.tasks.sound.formats.source import (
    LONGEST_GAP_S,
    TOO_SHORT,
    Block,
    Decoded,
    Loss,
    block_size,
)
from p2pfleet.tasks.sources import BadItem

CONTAINERS = (
    "mov,matroska,avi,asf,aac,ac3,eac3,aiff,amr,ape,au,caf,dts,dv,flac,flv,gxf,loas,mp3,mpeg,"
    "mpegts,mxf,ogg,rm,w64,wav,wtv,wv"
)
"""What ffmpeg may open. None of them is a playlist, which would make it read other files."""
MAGIC = re.compile(
    rb"(?s)....(ftyp|moov|mdat|free|wide)|\x1aE\xdf\xa3|RIFF|0&\xb2u|\xff[\xf0\xf1\xf8\xf9]|OggS"
    rb"|#!AMR|caff|FLV|wvpk|\x0bw|\0\0\x01\xba|\x06\x0e\+4|\.RMF|MAC |\x7f\xfe\x80\x01|\x1f\x07\0"
    rb"|\xb7\xd8\0 |\0{4}\x01\xbc|.{0,203}((G.{187}){4}|(G.{191}){4}|(G.{203}){4})"
)
_UNTIMED = re.compile(rb"\xff[\xf0\xf1\xf8\xf9]|\x06\x0e\+4")
"""Raw AAC and MXF, for which ffmpeg invents time stamps that are wrong in joined files."""

_TIMED = b"mov", b"matroska", b"asf", b"flv", b"mpeg", b"mpegts", b"ogg", b"rm", b"wtv", b"wv"
_NEVER_PAUSED = b"mpeg", b"mpegts", b"ogg", b"wv"
# aresample fills short gaps. It would hold a long one in memory, discard sound after a jump back,
# and forget the time when the format changes; so asetpts removes those, and the reader fills them.
# The variables are the previous frame's end, the jump from it, and the sum of the removed jumps.
_FAR = "not(between(ld(1),-0.5,30))"
_FILTERS = (
    f"aselect='st(1,t-ld(0));if(not(n)+{_FAR},print(t,16),if(gt(ld(1),0.1),print(t,24)));"
    "print(st(0,t+samples_n/sample_rate),32);1',"
    f"asetpts='st(1,T-ld(0));st(0,T+S/SR);if(N*{_FAR},st(2,ld(2)+ld(1)));PTS-ld(2)/TB',"
    "aresample=async=1"
)
_FILLED_JUMP = b"warning"
"""The name of log level 24. Other jumps are printed at 16, and the ends of frames at 32."""
_LINE = re.compile(
    rb"(?m)^(?:(?:\[Eval @ \w+\] )?\[info\] [-\d.]+\r?\n)*"  # only the last of these matters
    rb"(?:\[Eval @ \w+\] )?\[info\] (?P<to>-?\d+\.\d+)\r?$"
    rb"|^(?:\[(?P<who>[^]@\n]*) @ \w+\] )*\[(?P<level>\w+)\] (?P<text>[^\r\n]*)"
)
_STREAM = re.compile(rb" {2,4}Stream #0:(\d+)(?:\[\w+\])?(?:\((.*?)\))?: Audio: (\w+)(.*)")


class Track(NamedTuple):
    """A sound track. A ``secondary`` one is marked as a commentary, description or dub."""

    language: bytes
    codec: bytes
    secondary: bool


class Ffmpeg:
    """Decodes track ``number`` (from 1) of a file in a process that ends with ``stack``.

    ``head`` is the file's beginning, and the log goes into ``folder``.
    """

    def __init__(
        self, stack: ExitStack, program: str, path: Path, folder: Path, head: bytes, number: int
    ) -> None:
        self._name, log = f"file:{path.absolute()}", folder / f"log{number}"
        untimed, self._avi_s = bool(_UNTIMED.match(head)), _avi_seconds(head, number)
        command = [
            program, "-nostdin", "-hide_banner", "-nostats", "-v", "repeat+level+info",
            "-max_error_rate", "1", "-dts_delta_threshold", str(LONGEST_GAP_S),
            "-protocol_whitelist", "file", "-format_whitelist", CONTAINERS, "-i", self._name,
            "-map", f"0:a:{number - 1}", "-af", "asetpts=round(N/SR/TB)," * untimed + _FILTERS,
            "-flush_packets", "0", "-f", "au", "-c:a", "pcm_f32be", "pipe:1",
        ]  # fmt: skip
        variables = os.environ | {"AV_LOG_FORCE_NOCOLOR": "1"}
        with log.open("wb") as errors:
            process = subprocess.Popen(
                command, stdout=subprocess.PIPE, stderr=errors, env=variables, **DETACHED
            )
        self._process = stack.enter_context(process)
        stack.callback(process.kill)
        assert process.stdout is not None
        self._read, self._file = process.stdout.read, stack.enter_context(log.open("rb"))
        self._header, self._log = self._read(24), _Log(untimed)
        self._follow()

    @property
    def tracks(self) -> list[Track]:
        """All sound tracks of the file."""
        return [track for _, track in sorted(self._log.tracks.items())]

    def decode(self) -> Decoded:
        """Yield the track, at the times of the video."""
        log = self._log
        if len(self._header) == 24:
            yield from self._blocks()
        self._process.wait()
        self._follow()
        yield from (loss for _, loss in log.events if isinstance(loss, Loss))
        if log.container and not log.tracks:
            raise BadItem("the file has no sound")
        if log.joined:
            raise BadItem("the file has a second header; if it joins several recordings, split it")
        if log.truncated or (log.in_damage and log.end_s is not None):
            raise BadItem(TOO_SHORT)
        if self._process.returncode:
            reason = log.error.decode("utf-8", "replace").replace(self._name, "").strip(": ")
            raise BadItem(f"ffmpeg cannot read the file: {reason:.200}")
        # In AVI and MXF, only the length shows that ffmpeg has skipped damage.
        slack_s = 0.1 if log.container in (b"avi", b"mxf") else 1
        if (log.declared_s or self._avi_s) > (log.end_s or 0) + slack_s:
            raise BadItem(TOO_SHORT)
        return None

    def _blocks(self) -> Iterator[Block | Loss]:
        offset, rate, channels = struct.unpack(">4xI8xII", self._header)
        self._read(offset - 24)
        size, done, early, events = block_size(rate, channels), 0, 0, self._log.events
        while data := self._read(4 * size * channels):
            whole = len(data) // (4 * channels) * channels
            samples = np.frombuffer(data, ">f4", whole).astype(np.float32).reshape(-1, channels)
            self._follow()
            while len(samples):
                due = round(events[0][0] * rate) - done if events else size
                if due > 0:
                    some, samples = samples[:due], samples[due:]
                    yield Block(rate, some[max(0, early - done) :])
                    done += len(some)
                elif isinstance(event := events.popleft()[1], Loss):
                    yield event
                else:
                    early = max(early, -round(event * rate))
                    for left in range(round(event * rate), 0, -size):
                        yield Block(rate, np.zeros((min(left, size), channels), np.float32))

    def _follow(self) -> None:
        while data := self._file.read(2**16):
            self._log.feed(data)


def _avi_seconds(head: bytes, number: int) -> float:
    """Return the length that an AVI file states for a track, or 0."""
    headers = re.findall(rb"(?s)strh....auds.{16}(.{16})", head)
    if not head.startswith(b"RIFF") or len(headers) < number:
        return 0
    scale, rate, _, length = struct.unpack("<4I", headers[number - 1])
    return float(length * scale / rate) if rate and length != 2**30 else 0  # 2**30: from a pipe


class _Log:
    """Interprets ffmpeg's log.

    Attributes:
        events: Seconds into ffmpeg's output, each with a loss or the seconds of a pause to insert.
            A negative pause is sound before the time 0.
        end_s: The time stamp at the end of the last frame.
        declared_s: The file's stated length if the track must have it too, or 0.
        in_damage: No frame has followed the last error.
    """

    def __init__(self, untimed: bool) -> None:
        self.events: deque[tuple[float, Loss | float]] = deque()
        self.tracks: dict[int, Track] = {}
        self.end_s: float | None = None
        self.container = self.error = self._rest = b""
        self.in_damage = self.truncated = self.joined = self._damaged = self._decoding = False
        self.declared_s = self._offset_s = 0.0
        self._untimed, self._removed = untimed, (inf, 0.0)

    def feed(self, data: bytes) -> None:
        lines, _, self._rest = (self._rest + data).rpartition(b"\n")
        for line in _LINE.finditer(lines):
            who, level, text = line["who"] or b"", line["level"], line["text"]
            if line["to"]:
                if self.in_damage:
                    self._add(Loss(0, self.container not in _TIMED))
                self.end_s, self.in_damage = float(line["to"]), False
            elif re.fullmatch(rb"-?\d+\.\d+", text):
                self._jump(float(text), level == _FILLED_JUMP)
            elif level == b"info":
                self._describe(text)
            elif text.startswith(b"Found duplicated MOOV"):
                self.joined = True
            elif who != b"au" and (level != b"warning" or re.search(b"corrupt (in|de)", text)):
                self.error = self.error or text
                self.truncated |= bool(re.search(b"partial file|ended prematurely", text))
                # Before it decodes, ffmpeg probes all streams, and also complains of the video.
                self._damaged, self.in_damage = True, self._decoding

    def _describe(self, text: bytes) -> None:
        self._decoding |= text == b"Stream mapping:"
        if self._decoding:
            return
        if found := re.match(rb"Input #0, (\w+)", text):
            self.container = found[1]
        elif found := re.match(rb"  Duration: (\d+):(\d+):([\d.]+), start: -?0\.", text):
            if self.container in (b"mov", b"matroska", b"wv", b"asf", b"mxf"):
                self.declared_s = 3600 * int(found[1]) + 60 * int(found[2]) + float(found[3])
        elif found := _STREAM.match(text):
            secondary = bool(re.search(rb"\((comment|dub|\w+ impaired|descriptions)\)", found[4]))
            self.tracks[int(found[1])] = Track(found[2] or b"und", found[3], secondary)
        if re.match(rb" +Stream #0:1", text) and self.container != b"mxf":
            self.declared_s = 0

    def _jump(self, to_s: float, filled: bool) -> None:
        seconds, is_first = to_s - (self.end_s or 0), self.end_s is None
        last_to_s, last_seconds = self._removed
        is_next = abs((self.end_s or 0) - last_to_s) < 0.1
        if is_next and self.events and not (filled or self._damaged):
            # One frame had a wrong time stamp, as at a change of rate: the two jumps are one.
            self.events.pop()
            self._offset_s, seconds = self._offset_s - last_seconds, seconds + last_seconds
            self.end_s = to_s - seconds
        is_far = abs(seconds) > 0.5 and not (filled or is_first or self._untimed)
        self._removed = (to_s if is_far else inf), seconds
        if self._untimed or abs(seconds) <= (0.001 if is_first else 0.01):
            pass
        elif seconds > LONGEST_GAP_S or (seconds < -0.1 and not is_first):
            self._add(Loss(0, shifted=True))
        elif seconds > 0.1 and (
            self.in_damage if is_first else self._damaged or self.container in _NEVER_PAUSED
        ):
            self._add(Loss(seconds, self.container not in _TIMED, filled))
        elif not filled and (is_first or seconds > 0):
            self._add(seconds)
        self._offset_s += 0 if filled else seconds
        self.end_s = to_s

    def _add(self, event: Loss | float) -> None:
        self.events.append(((self.end_s or 0) - self._offset_s, event))
