"""The table of calls agrees with the protobuf contract."""

from typing import get_args

from cronoq_server._proto import admin_pb2, tasks_pb2, testing_pb2, workers_pb2
from cronoq_server.api import calls
from cronoq_server.api.backend import Routed, Stream

METHODS = {
    method.name: method
    for module in (admin_pb2, tasks_pb2, testing_pb2, workers_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}


def test_the_table_has_exactly_the_methods_of_the_contract():
    """Each under its own name."""
    assert calls.BY_NAME.keys() == METHODS.keys()


def test_each_call_declares_the_messages_of_its_method():
    """Mypy checks handlers and routing against these types, and cannot read the contract."""
    for name, call in calls.BY_NAME.items():
        if isinstance(call, Routed):
            method = METHODS[name]
            declared = [message.DESCRIPTOR for message in get_args(call.__orig_class__)]
            assert declared == [method.input_type, method.output_type], name
            assert isinstance(call, Stream) == method.server_streaming, name
