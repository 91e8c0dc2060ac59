"""The cases that all languages share. `participant/sdk/vectors/README.md` describes them."""

import asyncio
import json
from pathlib import Path

import pytest
from support import Abort

import synod
from synod._agent import Agent
from synod._io import Asyncio
from synod._slots import Slot, Slots
from synod._test_agent import MemoryAgent, MemoryChannel
from synod.wsgi import SynodMiddleware


def read(name):
    return json.loads((Path(__file__).parents[2] / "vectors" / f"{name}.json").read_text())


def each(cases):
    return pytest.mark.parametrize("case", cases, ids=[case["name"] for case in cases])


def reply_as(proxy, case):
    """Make the agent's reply to `end` that of the case."""
    ran_step = case["findings"].get("step", False)
    status = 504 if case.get("reason") == "deadline" else 503 if case["error"] == "retry" else 500
    failure = {"error": case["error"], "status": 500 if ran_step else status, "message": "from the agent"}

    def replace(reply):
        reply.pop("reason", None)
        reply.update(failure, ran_step=ran_step, **{name: case[name] for name in case.keys() & {"reason"}})

    if case["error"]:
        proxy.on_reply["end"] = replace


@each(read("endings")["initiators"])
def test_initiator_ends(proxy, case):
    errors = {
        "failed": Abort(),
        "transient": synod.RetryableError("a conflict"),
        "permanent": synod.UsageError("a misuse"),
        "in_doubt": synod.InDoubtError("in doubt", "gtid"),
    }
    attempts = []

    @synod.Client(proxy.address).transactional(max_attempts=2)
    def work():
        attempts.append(None)
        raise errors[case["work"]]

    reply_as(proxy, case)
    with pytest.raises((Abort, synod.SynodError)) as raised:
        work()
    sent = proxy.requests["end"]["error"]
    flags = {"transient": "retryable", "permanent": "misuse", "in_doubt": "in_doubt"}
    assert [work for work, flag in flags.items() if sent.get(flag)] == [*flags.keys() & {case["work"]}]
    assert len(attempts) == (2 if case["error"] == "retry" else 1)
    assert (str(raised.value) == "from the agent") == (case["error"] == "retry" or "reason" in case)


@each(read("endings")["routes"])
def test_route_ends(proxy, case):
    @synod.Client(proxy.address).join(mode="optional")
    def view():
        if case["status"] == 200 and case["work"] != "succeeded":
            synod.Transaction.current().set_rollback_only()

    def app(environ, start_response):
        view()
        start_response(f"{case['status']} Own", [])
        return [b"own"]

    reply_as(proxy, case)
    body = SynodMiddleware(app, joins=["POST /"])({"REQUEST_METHOD": "POST"}, lambda *_: None)
    assert (b"".join(body) == b"own") == (case["response"] == "own")


def gtid_at(ms):
    return f"00000000-{ms:04x}-7000-8000-000000000000"


@each(read("queue"))
def test_queue(case):
    now_ms = 0
    slots = Slots(case["max_connections"], clock=lambda: now_ms / 1000)
    scopes, parents, released = {}, {}, set()

    def holders():
        return sorted(number for number, slot in scopes.items() if slot.is_granted and number not in released)

    def depth_of(number):
        parent = parents.get(number)
        return 0 if parent is None else depth_of(parent) + (parent in holders())

    def request(number, step):
        kind = step.get("kind", "initiator")
        parents[number] = step.get("parent")
        gtid = "" if kind == "handler" else gtid_at(number)
        slot = Slot(slots, gtid=gtid, is_initiator=kind == "initiator", began_at=number / 1000, depth=depth_of(number))
        scopes[number] = slot
        return slots.enqueue(slot, step.get("limit_ms", 4000) / 1000)

    for step in case["steps"]:
        now_ms = step.get("at_ms", now_ms)
        rejected_count = 0
        for offset in range(step.get("count", 1)):
            if "request" in step:
                rejected_count += not request(step["request"] + offset, step)
            elif "release" in step:
                scopes[step["release"] + offset].release()
                released.add(step["release"] + offset)
            else:
                slots.reserve_for_callees()
            now_ms += step.get("every_ms", 0)
        assert rejected_count == step.get("rejected", 0), step
        assert holders() == step.get("holders", holders()), step
        if reported := step.get("reported"):
            assert slots.youngest_holders() == [gtid_at(ms) for ms in range(reported[0], reported[1] + 1)]


@each([{"name": name, "exchanges": exchanges} for name, exchanges in read("sessions")["scopes"].items()])
def test_test_mode_replies_as_the_agent_does(case):
    async def replay():
        memory, agent = MemoryAgent(None), Agent(Asyncio(), None, None)
        channels = {is_callee: MemoryChannel(memory, agent) for is_callee in (False, True)}
        latest = {}
        for exchange in case["exchanges"]:
            fields = {"error": None, "timeout_ms": 30_000} | exchange["send"]
            fields = {name: latest[value[1:]] if str(value)[0] == "$" else value for name, value in fields.items()}
            op = fields.pop("op").replace("join", "begin")
            reply = await channels["callee" in exchange].answer(op, fields)
            expected = exchange["receive"]
            for name, value in expected.items():
                is_any = value == "*" and name in reply
                assert is_any or reply.get(name) == value, (exchange, reply)
            latest |= reply

    asyncio.run(replay())
