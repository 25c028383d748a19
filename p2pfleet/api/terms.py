"""Generated from ``SubmitRequest`` by ``python -m tests.docs.reference``. Do not edit."""

from collections.abc import Mapping, Sequence
from typing import Literal, TypedDict

from p2pfleet.api.errors import UnitFailed  # noqa: F401 - pickles of 0.1.0 and 0.2.0 look here


class Terms(TypedDict, total=False):
    """Keyword options for a job. All are optional.

    Attributes:
        quorum: Number of volunteers that must agree on a unit (default: 2; in a task that is
            audited and not detached, one of your own machines also suffices). In such a task,
            'trusted' accepts one volunteer that has passed your checks. With that or with 1, one
            machine's errors get through up to the error bound.
        confidence: Instead of ``quorum``: the required probability that a unit is right, e.g.
            0.999.
        assume_faulty: With ``confidence``: the assumed fraction of faulty volunteers (default:
            0.1).
        replicas_max: The most executions of a unit by volunteers (default: twice the votes needed,
            plus 3).
        exact: Compare outputs byte for byte (default: floats within a tolerance, integers exactly).
            Floats then need volunteers of this machine's numeric class.
        tolerance: Tolerances by output, as in ``{"y": (absolute, relative)}``. ``True`` is the
            default; ``False`` means ``exact``.
        audit: Fraction of the rows (of arrays: units) that the publisher re-executes to check the
            results (default: all of fewer than 600, else at least 300 or the square root of the
            job, for an error bound of 1 %). With 0, there is no error bound and volunteers of every
            numeric class take part.
        max_wrong: Instead of ``audit``: audit enough results for an error bound of at most this
            share, e.g. 0.1% or 0.001. That takes 4.3 / share audits in a large job, and up to twice
            as many in a small one.
        ringers: Precompute this many hidden units here to test volunteers (default with
            ``confidence``: 2 % of the units, at most 30 s of work; otherwise none).
        model_class: Category of work. Volunteers' reputation is tracked per class. In a task, 'any'
            stands for the task's kind, such as 'task:embed'. Default: ``'any'``.
        strict: Treat the trial run's warnings as errors, such as sensitivity to rounding. A command
            also refuses input with warnings, such as a doubtful header.
        private: Encrypt inputs and outputs (not the model) so that only a unit's volunteers can
            read them. This machine distributes the keys, so units wait while it is offline.
        volunteers: With ``private``: give keys only to these peer ids.
        key_delegate: With ``private``: a volunteer that distributes keys while this machine is
            offline, and can read all data. Its owner must run: p2pfleet work allow YOUR-PEER.
        purpose: One short sentence on what the job is for. Volunteers see it and may choose by it.
        subject: The job's field of research. One of astronomy, biology, chemistry, climate,
            machine-learning, mathematics, medicine, physics, other. Default: ``'other'``.
        licence: SPDX licence of the model and the results, e.g. CC-BY-4.0.
        deadline: Stop computing at this time and fail unfinished units: 6h, or 2027-03-01T18:00.
        budget: Stop after this many unit executions in the whole job; the remaining units then
            fail. Volunteers that start units at the same time can exceed it.
        memory_mb: Memory limit per unit, in MiB (default: fitted from a trial run, at least 512).
        cpu_s: CPU time limit per unit, in seconds (default: fitted, at least 60).
        output_mb: Output size limit per unit, in MiB (default: fitted, at least 64).
        lease_s: Seconds a volunteer may hold a unit without returning a result (default: fitted, at
            least 30).
        own_cores: Cores of this machine that compute the job beside the volunteers (default: all; 0
            on a testnet, and for a job that is detached or has a ``budget``). 0 leaves it to
            volunteers.
        priority: Priority among your own jobs. It does not affect other publishers' jobs. One of
            low, normal, high. Default: ``'normal'``.
        batch: Number of units that are scheduled and sent together; each keeps its own result
            (default: up to 2 s of work, 20 s in a long job, 8 minutes in long text generation). 1
            turns batches off.
        shards: Number of shards, each computed by its own volunteers (default: one per 16 connected
            volunteers, more for a long job, two if the upload limits it). Raise it if the network
            is larger than this node sees.
        window_s: Seconds a volunteer waits for other commitments before revealing its result. Raise
            it if volunteers differ in speed (default: 5, or the time of a longer batch; in text
            generation at most 20).
        expires_h: Hours until the job ends, and its uncollected results are deleted. By default its
            work ends after 14 days or more, and results are kept for 180 days.
        resume: In ``publish``, continue an identical unfinished job instead of starting a new one.
            Tasks reuse earlier rows unless it is ``False``.
    """

    quorum: int | Literal["trusted"]
    confidence: float
    assume_faulty: float
    replicas_max: int
    exact: bool
    tolerance: bool | Mapping[str, tuple[float, float]]
    audit: float
    max_wrong: float | str
    ringers: int
    model_class: str
    strict: bool
    private: bool
    volunteers: Sequence[str]
    key_delegate: str
    purpose: str
    subject: str
    licence: str
    deadline: str
    budget: int
    memory_mb: int
    cpu_s: float
    output_mb: int
    lease_s: float
    own_cores: int
    priority: str
    batch: int
    shards: int
    window_s: float
    expires_h: float
    resume: bool
