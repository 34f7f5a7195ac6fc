"""A worker whose first attempt hangs in its second step, to be killed there."""

import asyncio
import sys

import cronoq


def worker_for(endpoint):
    """Emits each token with its step's name, as docs/logs.md advises."""
    worker = cronoq.Worker(endpoint=endpoint)

    @worker.handler("speak")
    async def speak(task: cronoq.Attempt) -> None:
        async def say(step, tokens):
            for token in tokens:
                if (task.number, token) == (1, "e"):
                    task.log("last words")
                    await asyncio.Event().wait()
                await task.emit([step, token])

        await task.step("one", say, "one", "ab")
        await task.step("two", say, "two", "cde")

    return worker


async def main():
    """Serves until killed."""
    async with worker_for(sys.argv[1]):
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
