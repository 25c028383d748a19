"""Private jobs: whatever the data, only the right key opens them, and who may not gets none."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.wire import messages as ms
from p2pfleet.runtime.crypto.private_jobs import (
    AROUND_BYTES,
    JobCipher,
    KeyBox,
    Purpose,
    UnitCipher,
    encrypted_length,
    encrypted_output,
    padded_length,
)
from tests.core.bench import Bench, only
from tests.core.samples import ALICE, BOB, CAROL, GOOD, MALLORY, PAULA, Poll

SALT = b"0123456789abcdef"
SECRETS = st.binary(min_size=32, max_size=32)
UNITS = st.integers(0, 999_999)
DATA = st.binary(max_size=300)
PURPOSES = st.sampled_from(("input", "output"))


@given(SECRETS, UNITS, PURPOSES, DATA)
def test_what_is_encrypted_decrypts_to_the_same_and_is_the_same_every_time(
    secret: bytes, unit: int, purpose: Purpose, data: bytes
) -> None:
    lock = JobCipher(secret, SALT).unit(unit)
    ciphertext = lock.encrypt(purpose, data)
    assert lock.decrypt(purpose, ciphertext) == data
    assert UnitCipher(lock.key, SALT, unit).encrypt(purpose, data) == ciphertext, "for a key holder"
    assert len(ciphertext) == encrypted_length(len(data))


@given(SECRETS, UNITS, UNITS, DATA)
def test_equal_data_of_different_units_have_nothing_in_common(
    secret: bytes, one: int, other: int, data: bytes
) -> None:
    job = JobCipher(secret, SALT)
    pieces = [job.unit(one).encrypt("input", data), job.unit(one).encrypt("output", data)]
    if one != other:
        pieces.append(job.unit(other).encrypt("input", data))
    seen = [piece[at : at + 8] for piece in pieces for at in range(len(piece) - 7)]
    assert len(seen) == len(set(seen))


@given(SECRETS, UNITS, PURPOSES, DATA, st.data())
def test_one_changed_bit_and_any_other_key_place_or_purpose_open_nothing(
    secret: bytes, unit: int, purpose: Purpose, data: bytes, draw: st.DataObject
) -> None:
    job = JobCipher(secret, SALT)
    lock = job.unit(unit)
    ciphertext = lock.encrypt(purpose, data)
    at, bit = draw.draw(st.integers(0, len(ciphertext) - 1)), draw.draw(st.integers(0, 7))
    changed = bytearray(ciphertext)
    changed[at] ^= 1 << bit
    another: Purpose = "output" if purpose == "input" else "input"
    for key, what, given_for in (
        (lock, bytes(changed), purpose),
        (lock, ciphertext[: draw.draw(st.integers(0, len(ciphertext) - 1))], purpose),
        (lock, ciphertext, another),
        (job.unit(unit ^ 1), ciphertext, purpose),
        (UnitCipher(lock.key, SALT, unit ^ 1), ciphertext, purpose),
        (UnitCipher(lock.key, SALT[::-1], unit), ciphertext, purpose),
        (UnitCipher(lock.output_key, SALT, unit), ciphertext, purpose),
    ):
        with pytest.raises(Malformed):
            key.decrypt(given_for, what)


@given(SECRETS, UNITS, DATA)
def test_the_key_of_an_output_makes_the_bytes_that_were_voted_for(
    secret: bytes, unit: int, data: bytes
) -> None:
    lock = JobCipher(secret, SALT).unit(unit)
    assert encrypted_output(lock.output_key, SALT, unit, data) == lock.encrypt("output", data)


@given(st.integers(1, 2**34))
def test_lengths_are_hidden_among_neighbours_at_the_price_of_an_eighth(length: int) -> None:
    padded = padded_length(length)
    assert length <= padded <= length * 9 / 8
    assert padded_length(padded) == padded
    assert encrypted_length(length - 1) == padded + AROUND_BYTES


@given(SECRETS, st.lists(UNITS, min_size=1, max_size=20))
def test_keys_in_a_box_reach_the_one_it_was_made_for_and_nobody_else(
    secret: bytes, units: list[int]
) -> None:
    mine, other = KeyBox(), KeyBox()
    job = JobCipher(secret, SALT)
    box = job.boxed(units, mine.public)
    assert mine.keys(box, len(units)) == [job.unit(unit).key for unit in units]
    for receiver, what, count in ((other, box, len(units)), (mine, box, len(units) + 1),
                                  (mine, box[:-1], len(units)), (mine, b"", 0)):  # fmt: skip
        with pytest.raises(Malformed):
            receiver.keys(what, count)


@pytest.mark.parametrize("key", [bytes(32), b"\x01" + bytes(31)])
def test_no_box_is_made_for_a_key_that_everybody_could_open(key: bytes) -> None:
    with pytest.raises(Malformed):
        JobCipher(bytes(32), SALT).boxed([0], key)


# ---- who gets a key --------------------------------------------------------------------------

PEERS = (ALICE, BOB, CAROL, MALLORY)
STEPS = st.lists(
    st.tuples(
        st.sampled_from(("claim", "release", "answer", "ask", "wait", "leave", "meet")),
        st.sampled_from(PEERS),
        st.integers(0, 3),
    ),
    max_size=40,
)


@settings(max_examples=150)
@given(STEPS, st.sets(st.sampled_from(PEERS[:3])))
def test_whatever_happens_a_key_goes_only_to_who_has_a_claim_and_may_read(
    steps: list[tuple[str, PeerId, int]], chosen: set[PeerId]
) -> None:
    bench = Bench(PAULA, slots=0)
    bench.meet(*PEERS)
    job = bench.publish(units=4, quorum=2, lease_ms=5_000)
    bench.tell(ev.InputsKnown(job, (), tuple(sorted(chosen))))
    poll, claimed = Poll(job), dict[tuple[PeerId, int], int]()
    for what, who, unit in steps:
        given_now = []
        if what == "claim":
            bench.hear(poll[who].says(ms.Claim((unit,))))
            claimed[who, unit] = bench.now
        elif what == "release":
            bench.hear(poll[who].says(ms.Release((unit,))))
            claimed.pop((who, unit), None)
        elif what == "answer":
            bench.hear(poll[who].commits({unit: GOOD}))
            claimed.pop((who, unit), None)
        elif what == "ask":
            told = bench.tell(ev.KeysRequested(who, job, bytes(32), (0, 1, 2, 3)))
            given_now = only(ef.GiveKeys, told)
        elif what == "wait":
            bench.wait(2_000)
        elif what == "leave":
            bench.tell(ev.PeerDisconnected(who))
        else:
            bench.meet(who)
        for gift in given_now:
            assert gift.peer == who
            assert not chosen or who in chosen
            assert all(bench.now - claimed[who, each] < 5_000 for each in gift.units)
