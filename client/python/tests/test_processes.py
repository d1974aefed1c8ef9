"""A program can fork or exit at any time without hangs or warnings."""

import asyncio
import os
import re
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

import pytest
from scripted import Node

import kvorum
from kvorum import messages

FORKING = ("-W", "ignore:This process:DeprecationWarning")
"""A program is warned when it forks with several threads, of which the plain client has one."""

SPAWNING = ("-W", "ignore:Module globals is missing:DeprecationWarning")
"""Python itself causes this in any spawned process that creates an event loop in development mode."""

SLOW_CALLBACK = re.compile(r"^Executing <.*> took [\d.]+ seconds\n", re.MULTILINE)
"""In development mode, asyncio reports every step that takes over 100 ms. That depends on the machine's load."""

SOURCE = str(Path(kvorum.__file__).parents[1])
PUT = messages.PutDone(b"context", messages.Dot(1, 1), (), 2, 0, 2)


async def answer(request: Any) -> Any:
    if request.key == b"hang":
        await asyncio.Event().wait()
    return PUT if isinstance(request, messages.Put) else messages.GetDone((), request.options.operation, True, 2, 0, 2)


def run(program: str) -> tuple[str, Node]:
    """Runs a program against a node and returns its output. It must succeed, with warnings treated as errors."""

    async def main() -> tuple[str, Node]:
        async with Node(answer).running() as node:
            command = (
                sys.executable,
                "-B",
                "-X",
                "dev",
                "-W",
                "error",
                *FORKING,
                *SPAWNING,
                "-c",
                textwrap.dedent(program),
                node.endpoint,
            )
            pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            process = await asyncio.create_subprocess_exec(*command, **pipes, env=os.environ | {"PYTHONPATH": SOURCE})
            said, _ = await asyncio.wait_for(process.communicate(), 60)
            assert process.returncode == 0, said.decode()
            return SLOW_CALLBACK.sub("", said.decode()), node

    return asyncio.run(main())


def test_forked_children_use_the_client_while_threads_of_the_parent_are_in_calls() -> None:
    said, node = run(
        """
        import os, sys, threading
        import kvorum

        client = kvorum.connect(sys.argv[1])
        bucket = client.bucket()
        is_over = threading.Event()

        def work():
            while not is_over.is_set():
                bucket.put(b"k", b"v")

        threads = [threading.Thread(target=work) for _ in range(2)]
        for thread in threads:
            thread.start()
        children = []
        for number in range(4):
            child = os.fork()
            if child == 0:
                operations = {bucket.get(b"k").context for _ in range(3)}
                try:
                    bucket.get(b"hang", deadline=0.1)
                except kvorum.NoAnswer:
                    pass
                if number % 2:
                    client.close()
                # One write for each child, or their lines run into each other.
                os.write(1, b"".join(operation.hex().encode() + b" " for operation in operations))
                sys.exit(7)
            children.append(child)
        assert all(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7 for child in children)
        is_over.set()
        for thread in threads:
            thread.join()
        bucket.get(b"k")
        """
    )
    operations = said.split()
    assert len(operations) == len(set(operations)) == 12, "no two processes draw the same operation ids"
    # The parent's first one, and one for each child: no child ended or used the parent's.
    assert node.connections == 5


def test_a_client_goes_along_into_processes_of_multiprocessing(tmp_path: Any) -> None:
    program = tmp_path / "program.py"
    program.write_text(
        textwrap.dedent(
            """
            import multiprocessing, sys
            import kvorum

            def work(client, bucket):
                assert client.bucket("default", text=True).put("k", "v").context == bucket.put(b"k", b"v").context

            if __name__ == "__main__":
                with kvorum.connect(sys.argv[1]) as client:
                    for method in ("fork", "spawn"):
                        context = multiprocessing.get_context(method)
                        process = context.Process(target=work, args=(client, client.bucket()))
                        process.start()
                        process.join()
                        assert process.exitcode == 0, method
                    client.bucket().put(b"k", b"v")
            """
        )
    )
    said, _ = run(f"import runpy; runpy.run_path({str(program)!r}, run_name='__main__')")
    assert said == ""


@pytest.mark.parametrize(
    "program",
    [
        """
        import sys
        import kvorum

        kvorum.connect(sys.argv[1]).bucket().put(b"k", b"v")
        """,
        """
        import sys, threading
        import kvorum

        bucket, is_begun = kvorum.connect(sys.argv[1]).bucket(), threading.Barrier(3)

        def work(key):
            bucket.put(b"k", b"v")
            is_begun.wait()
            while True:
                bucket.put(key, b"v", deadline=60)

        for key in (b"k", b"hang"):
            threading.Thread(target=work, args=(key,), daemon=True).start()
        is_begun.wait()
        """,
        """
        import asyncio, sys
        import kvorum.aio

        async def main():
            client = await kvorum.aio.connect(sys.argv[1])
            await client.bucket().put(b"k", b"v")
            asyncio.create_task(client.bucket().put(b"hang", b"v"))
            await asyncio.sleep(0)
            return client

        client = asyncio.run(main())
        asyncio.run(client.bucket().put(b"k", b"v"))
        """,
    ],
    ids=["never closed", "calls under way", "asyncio"],
)
def test_a_program_ends_without_a_word(program: str) -> None:
    said, _ = run(program)
    assert said == ""


@pytest.mark.parametrize("exception", ["KeyboardInterrupt", "SystemExit"])
def test_an_iterator_that_ends_the_program_reaches_its_caller(exception: str) -> None:
    said, _ = run(f"""
        import sys
        import kvorum

        def pieces():
            yield b"first"
            raise {exception}

        with kvorum.connect(sys.argv[1]) as client:
            try:
                client.bucket().put_from(b"k", pieces())
            except {exception}:
                client.bucket().put(b"k", b"v")
                print("caught")
        """)
    assert said == "caught\n"


def test_a_closed_client_ends_the_calls_that_are_under_way() -> None:
    async def main() -> list[Any]:
        async with Node(answer).running() as node:
            client = await asyncio.to_thread(kvorum.connect, node.endpoint)
            bucket = client.bucket()
            calls = [
                asyncio.create_task(asyncio.to_thread(bucket.put, b"hang", b"v", deadline=60)),
                asyncio.create_task(asyncio.to_thread(bucket.get, b"hang", deadline=60)),
            ]
            while len(node.asked) < 2:
                await asyncio.sleep(0)
            await asyncio.to_thread(client.close)
            await asyncio.to_thread(client.close)
            calls.append(asyncio.create_task(asyncio.to_thread(bucket.get, b"k")))
            return await asyncio.wait_for(asyncio.gather(*calls, return_exceptions=True), 30)

    put, get, late = asyncio.run(main())
    assert isinstance(put, kvorum.errors.OutcomeUnknown)
    assert isinstance(get, kvorum.NoAnswer)
    assert isinstance(late, kvorum.ConnectError)


def test_a_finalizer_in_the_clients_own_thread_does_not_block_it() -> None:
    said, node = run(
        """
        import sys, threading, kvorum
        with kvorum.connect(sys.argv[1]) as client:
            ended = threading.Event()
            def finalizer():
                try:
                    client.bucket().put(b"late", b"v")
                except RuntimeError as error:
                    print(error)
                ended.set()
            # The garbage collector runs finalizers in whichever thread allocates.
            client._background._loop.call_soon_threadsafe(finalizer)
            ended.wait()
            client.bucket().put(b"next", b"v")
        """
    )
    assert said.startswith("a finalizer cannot wait")
    assert {request.key for request in node.asked} == {b"late", b"next"}
