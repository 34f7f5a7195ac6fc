"""The Python calls that erase or filter never split a name into its letters."""

import pytest

from cronoq import Client, TaskFilter
from cronoq_server.embedded.errors import InvalidArgument
from cronoq_server.embedded.values import filter_of
from cronoq_server.engine.model import SECOND
from cronoq_server.figures.intervals import Hits
from tests.api.conftest import serving


async def test_a_scrub_takes_one_tenant_without_a_list():
    """The tenant that is named like one of its letters stays."""
    async with serving("") as edge, Client(str(edge.server.address)) as client:
        recorder = edge.server.api.backend.figures.recorder
        errors = recorder.archive.errors[recorder.wall // SECOND // 60 * 60]
        for task, (tenant, text) in enumerate((("acme", "gone"), ("a", "kept")), 1):
            errors.count(("default", "job", text), tenant, Hits(1, first_at=1, examples=[task]))
        await client.scrub(erased_tenants="acme")
        left = {one.signature for one in (await client.errors()).groups}
        assert left & {"gone", "kept"} == {"kept"}


async def test_an_erasure_refuses_tags_without_values():
    """It would report success after looking for `e=u`."""
    async with serving("") as edge, Client(str(edge.server.address)) as client:
        with pytest.raises(ValueError, match="mapping"):
            await client.scrub(erased_tags=["eu"])
        with pytest.raises(ValueError, match="mapping"):
            await client.erase_outbox_rows("orders", tags=["eu"])


def test_an_embedded_filter_refuses_tags_without_values():
    """Pairs are still taken."""
    with pytest.raises(InvalidArgument, match="mapping"):
        filter_of(TaskFilter(tags=["eu"]))
    assert filter_of(TaskFilter(tags=[("region", "eu")])).tags == (("region", "eu"),)
