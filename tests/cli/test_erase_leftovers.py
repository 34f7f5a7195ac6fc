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
        erase, needs = ("erase", "--tenant", "annabel", "--yes"), {"seats:annabel": 1}
        (unused,) = (await me.ask(*erase))["left"]
        assert unused.startswith("size of seats:annabel: ")
        foreign = await client.submit("job", tenant="b", resources=needs)
        await client.submit("job", tenant="annabel", resources=needs)
        assert (await me.ask(*erase))["left"] == [unused]
        await client.cancel(foreign)
        await client.delete(foreign)
        await client.submit("job", tenant="annabel", resources=needs)
        assert (await me.ask(*erase))["left"] == []
    assert [name in path.read_bytes() for name in (b"annabel", b"bertram")] == [False, True]
