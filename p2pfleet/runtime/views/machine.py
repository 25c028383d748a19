"""Describe the machine's sandbox, and the decision of its energy policy."""

import msgspec

from p2pfleet.ports.replies.energy import DecisionView
from p2pfleet.ports.replies.sandbox import SandboxView
from p2pfleet.ports.sandbox import SandboxReport
from p2pfleet.runtime.power.controller import PowerController


def sandbox_view(report: SandboxReport) -> SandboxView:
    """Describe the result of the sandbox's self-test at start-up."""
    return {
        "grade": report.capability.grade,
        "reason": report.reason,
        "advice": report.advice,
        "backend": report.backend.describe(),
        "numeric_class": report.capability.numeric_class.hex(),
        "onnxruntime": report.capability.onnxruntime,
        "properties": msgspec.to_builtins(list(report.properties)),
    }


def energy_view(controller: PowerController) -> DecisionView:
    """Describe the energy policy's decision, its reason, and the state of its data sources."""
    decision = controller.decision
    return {
        "action": decision.action,
        "share_pct": decision.share_pct,
        "code": decision.reason.code,
        "preference": decision.reason.preference,
        "sentence": decision.sentence,
        "takes_units": decision.takes_units,
        "resume_ms": decision.resume_ms,
        "sure": decision.sure,
        "order": controller.order,
        "limits": controller.limits(),
        "sources": list(controller.sources),
        "recent": list(controller.recent),
    }
