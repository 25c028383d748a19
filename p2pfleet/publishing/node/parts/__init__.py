"""Publish a long task as consecutive jobs, its parts, while later rows are still being prepared.

The first part's id names the whole task, whose items are those of all parts in order. The client
cuts and submits them (``client.preparation``). The node keeps ``records`` of them (``publisher``),
and describes them as one job (``view``). See ``protocol/jobs.md``.
"""
