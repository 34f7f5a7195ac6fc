"""`cronoq erase` removes the sizes of a customer's resource values."""

from cronoq import Client
from tests.api.conftest import serving
from tests.cli.test_cli import Terminal

SEATS = "[[resources]]\nname = 'seats'\npermits = 1\nper_value = true\n"


async def test_the_size_of_a_value_is_erased_unless_it_limits_others(tmp_path, capsys):
    """Then it is named. A resize of the whole resource is nobody's."""
    path = tmp_path / "q.db"
    store = f"[store]\nkind = 'sqlite'\npath = '{path}'\n"
    async with serving(store + SEATS) as edge, Client(str(edge.server.address)) as client:
        me = Terminal(edge, capsys)
        for name, permits in (("seats", 2), ("seats:annabel", 5), ("seats:bertram", 5)):
            await client.set_resource(name, permits=permits)
        foreign = await client.submit("job", tenant="b", resources={"seats:annabel": 1}, delay=3600)
        erase = ("erase", "--tenant", "annabel", "--yes")
        (left,) = (await me.ask(*erase))["left"]
        assert left.startswith("size of seats:annabel: ")
        await client.cancel(foreign)
        await client.delete(foreign)
        assert (await me.ask(*erase))["left"] == []
    assert [name in path.read_bytes() for name in (b"annabel", b"bertram")] == [False, True]
