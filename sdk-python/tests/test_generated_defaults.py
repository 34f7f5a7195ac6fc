"""Defaults that a worker generates anew in each attempt."""

from uuid import UUID, uuid4

from pydantic import BaseModel, Field

from cronoq import App, Attempt, TaskSpec
from cronoq.testing import run_task


class Hire(BaseModel):
    """A caller with generated types may leave out any of these."""

    id: UUID = Field(default_factory=uuid4)
    sent: UUID = Field(default_factory=uuid4)
    roles: list[str] = Field(default_factory=list)


async def test_a_replay_warns_of_a_generated_default_that_was_not_sent(caplog):
    """Its steps would otherwise use different ids in silence."""

    @App().task
    async def onboard(hire: Hire, attempt: Attempt) -> UUID:
        await attempt.sleep("day", 1)
        return hire.id

    await run_task(onboard, TaskSpec(onboard.kind, {"hire": {"sent": str(uuid4())}}))
    assert [text.split()[0] for text in caplog.messages if "factory" in text] == ["Hire.id"]
