from pydantic_ai import Agent
from pydantic_ai.models.test import TestModel

import cronoq
from cronoq.pydantic_ai import CronoqDurability, PendingCall, idempotency_key

app = cronoq.App()


def ask(call: PendingCall) -> None:
    print(f"{call.tool}({call.args})? cronoq signal {call.task_id} {call.signal} true")


agent = Agent(
    TestModel(custom_output_text="Your refund is on its way."),  # or "provider:model"
    name="support",
    capabilities=[CronoqDurability(strict=True, on_pending=ask, pending_timeout=86400)],
)


@agent.tool_plain(requires_approval=True)
def refund(order: int) -> str:
    print("refunding", order, "with key", idempotency_key())
    return "refunded"


@app.task(kind="support")
async def support(question: str) -> str:
    result = await agent.run(question)
    return result.output


if __name__ == "__main__":
    app.run_forever()
