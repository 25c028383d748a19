"""The project's page shows another publisher's parts as one job."""

from p2pfleet.node.project.figures.page import public_jobs
from tests.cli.fake_node import job


def test_parts_are_joined_by_their_publisher_name_and_number():
    views = [
        job(publisher=publisher, name=name, state=state, units=units, settled=settled, certified=0)
        for publisher, name, state, units, settled in [
            ("ada", "embed (part 1)", "completed", 10, 10),
            ("bob", "embed (part 1)", "completed", 1, 1),
            ("ada", "embed (part 2)", "active", 20, 5),
            ("bob", "embed (part 2)", "cancelled", 2, 0),
            ("ada", "embed", "completed", 7, 7),
        ]
    ]
    jobs = public_jobs(list(enumerate(views)))
    found = [(one.name, one.completed, one.items, one.done) for _, one in jobs]
    assert found == [("embed", False, 30, 15), ("embed", True, 7, 7)]
