"""Check p2pfleet against the vectors for private-jobs.md."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from nacl.public import PrivateKey

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.wire.verified import VerifiedManifest
from p2pfleet.runtime.crypto.private_jobs import (
    JobCipher,
    KeyBox,
    UnitCipher,
    box_name,
    encrypted_output,
    entrusting,
    padded_length,
)
from p2pfleet.runtime.crypto.signing import Signer, open_bytes
from p2pfleet.runtime.executor.executor import checked_table

Case = dict[str, Any]
FILE = Path(__file__).parents[2] / "protocol" / "vectors" / "private.json"
CASES: list[Case] = json.loads(FILE.read_text())["cases"]


def lock_of(case: Case) -> UnitCipher:
    return UnitCipher(bytes.fromhex(case["key"]), bytes.fromhex(case["salt"]), case["unit"])


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["about"])
def test_private_jobs_are_as_the_chapter_says(case: Case) -> None:
    match case["judged"]:
        case "keys":
            lock = JobCipher(bytes.fromhex(case["secret"]), bytes(16)).unit(case["unit"])
            assert (lock.key.hex(), lock.output_key.hex()) == (case["key"], case["purposes"][1])
        case "sealed":
            lock, data = lock_of(case), bytes.fromhex(case["data"])
            ciphertext = bytes.fromhex(case["sealed"])
            assert lock.encrypt(case["purpose"], data) == ciphertext
            assert lock.decrypt(case["purpose"], ciphertext) == data
            if case["purpose"] == "output":
                salt = bytes.fromhex(case["salt"])
                assert encrypted_output(lock.output_key, salt, case["unit"], data) == ciphertext
        case "refused":
            with pytest.raises(Malformed, match=case["rule"][:3]):
                lock_of(case).decrypt(case["purpose"], bytes.fromhex(case["sealed"]))
        case "length":
            assert padded_length(case["length"]) == case["padded"]
        case "box":
            receiver = KeyBox()
            receiver._key = PrivateKey(bytes.fromhex(case["receiver"]))
            keys = receiver.keys(bytes.fromhex(case["box"]), len(case["keys"]))
            assert [key.hex() for key in keys] == case["keys"]
        case "entrusted":
            signer = Signer(bytes.fromhex(case["seed"]))
            job, box = JobId(bytes.fromhex(case["job"])), bytes.fromhex(case["box"])
            secret = signer.entrusted(job, box)
            assert secret.hex() == case["secret"]
            assert signer.entrusted(job, entrusting(job, secret, signer.peer)) == secret
            with pytest.raises(Malformed, match="another job"):
                signer.entrusted(JobId(bytes(32)), box)
            with pytest.raises(Malformed, match="not made for this node"):
                Signer(bytes(32)).entrusted(job, box)
        case "members":
            given = {
                name: bytes.fromhex(case[name])
                for name in ("owner", "publisher", "salt", "box", "sealed")
            }
            member = Signer(Signer(given["owner"]).members_key())
            secret = member.entrusted(box_name(given["publisher"], given["salt"]), given["box"])
            lock = JobCipher(secret, given["salt"], for_members=True).unit(case["unit"])
            assert lock.decrypt("input", given["sealed"]).hex() == case["data"]
            with pytest.raises(Malformed, match="too many"):
                lock.decrypt("input", given["sealed"], most_bytes=100)
        case "table":
            opened = open_bytes(bytes.fromhex(case["manifest"]))
            assert isinstance(opened, VerifiedManifest)
            try:
                checked_table(bytes.fromhex(case["table"]), opened.manifest)
            except Malformed:
                assert case["verdict"].startswith("refuse")
            else:
                assert case["verdict"] == "accept"
        case other:
            raise AssertionError(other)
