"""A grpcio server whose messages are plain bytes. With addresses as arguments, checks it through each.

With the name of a scenario and one address, runs that scenario.
"""

import os
import queue
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import grpc

ROOM = [("room", "a")]


def echo(request, context):
    if request == b"fail":
        context.abort(grpc.StatusCode.NOT_FOUND, "no such thing")
    if request == b"slow":
        time.sleep(5)
    context.set_trailing_metadata([("pid", str(os.getpid()))])
    return request


def repeat(request, context):
    while context.is_active():
        yield request
        time.sleep(0.05)


def quiet(request, _context):
    time.sleep(float(request))
    yield request


def fail(request, context):
    if request == b"late":
        context.send_initial_metadata(())
        time.sleep(0.2)
    raise RuntimeError("a defect")


def serve():
    methods = {
        "Echo": grpc.unary_unary_rpc_method_handler(echo),
        "Repeat": grpc.unary_stream_rpc_method_handler(repeat),
        "Quiet": grpc.unary_stream_rpc_method_handler(quiet),
        "Fail": grpc.unary_unary_rpc_method_handler(fail),
        "Count": grpc.stream_unary_rpc_method_handler(lambda requests, _: b"%d" % sum(map(len, requests))),
        "Talk": grpc.stream_stream_rpc_method_handler(lambda requests, _: requests),
    }
    server = grpc.server(ThreadPoolExecutor(16), [grpc.method_handlers_generic_handler("test.Rooms", methods)])
    server.add_insecure_port(f"127.0.0.1:{os.environ['PORT']}")
    server.start()
    server.wait_for_termination()


def code_of(call):
    return call.code(), call.details()


def check(addr):
    channel, room = grpc.insecure_channel(addr), {"metadata": ROOM}
    unary = channel.unary_unary("/test.Rooms/Echo")
    for message in (b"hello", os.urandom(3 << 20)):
        reply, call = unary.with_call(message, **room)
        assert reply == message
    assert code_of(unary.future(b"fail", **room)) == (grpc.StatusCode.NOT_FOUND, "no such thing")
    assert unary.future(b"", metadata=[("room", "a"), ("room", "b")]).code() == grpc.StatusCode.INVALID_ARGUMENT
    # The test's --call-timeout ends this call.
    slow = unary.future(b"slow", **room)
    assert list(islice(channel.unary_stream("/test.Rooms/Repeat")(b"x", **room), 5)) == [b"x"] * 5
    assert channel.stream_unary("/test.Rooms/Count")(iter([b"x" * 100_000] * 50), **room) == b"5000000"
    outbox = queue.SimpleQueue()
    replies = channel.stream_stream("/test.Rooms/Talk")(iter(outbox.get, None), **room)
    for message in (b"one", b"two"):
        outbox.put(message)
        assert next(replies) == message
    outbox.put(None)
    assert list(replies) == [] and replies.code() == grpc.StatusCode.OK
    assert slow.code() == grpc.StatusCode.UNKNOWN, code_of(slow)
    return dict(call.trailing_metadata())["pid"]


def many(channel):
    unary, count = channel.unary_unary("/test.Rooms/Echo"), channel.stream_unary("/test.Rooms/Count")

    def call(_):
        return unary(b"x", metadata=ROOM), count(iter([b"x"]), metadata=ROOM)

    assert list(ThreadPoolExecutor(4).map(call, range(10_000))) == [(b"x", b"1")] * 10_000


def wait_quietly(channel):
    assert list(channel.unary_stream("/test.Rooms/Quiet")(b"33", metadata=ROOM, timeout=300)) == [b"33"]


def fail_each_way(channel):
    assert channel.unary_unary("/test.Rooms/Echo").future(b"fail", metadata=ROOM).code() == grpc.StatusCode.NOT_FOUND
    for message in (b"early", b"late"):
        assert channel.unary_unary("/test.Rooms/Fail").future(message, metadata=ROOM).code() == grpc.StatusCode.UNKNOWN


SCENARIOS = {scenario.__name__: scenario for scenario in (many, wait_quietly, fail_each_way)}

if sys.argv[1:] and sys.argv[1] in SCENARIOS:
    SCENARIOS[sys.argv[1]](grpc.insecure_channel(sys.argv[2]))
elif sys.argv[1:]:
    assert len(set(ThreadPoolExecutor().map(check, sys.argv[1:]))) == 1
else:
    serve()
