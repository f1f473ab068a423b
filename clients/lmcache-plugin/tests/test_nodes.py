"""Tests which ranks open a port for lookups, and where the scheduler then connects."""

import socket
import tempfile
import unittest
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvctrl_lmcache._worker import _nodes


class NodesTest(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.targets = [SimpleNamespace(socket_path=f"{directory.name}/{rank}", rank=rank) for rank in range(2)]
        self.sender, self.executor = mock.Mock(socket_params=self.targets), mock.Mock()
        _nodes.create_sender(lambda _: None, self.sender)
        self.open(socket.AF_UNIX, self.targets[0].socket_path).listen()

    def open(self, family: int, address: Any) -> socket.socket:
        opened = socket.socket(family)
        self.addCleanup(opened.close)
        opened.bind(address)
        return opened

    def open_port_of_second_rank(self) -> socket.socket:
        opened = self.open(socket.AF_INET, ("127.0.0.1", 0))
        self.executor.collective_rpc.return_value = [{}, {1: _nodes.Address(*opened.getsockname())}]
        return opened

    def test_engine_on_one_machine_opens_no_port(self) -> None:
        self.open(socket.AF_UNIX, self.targets[1].socket_path).listen()
        _nodes.connect(self.executor)
        self.executor.collective_rpc.assert_not_called()

    def test_only_a_rank_on_another_machine_is_reached_by_tcp(self) -> None:
        self.open(socket.AF_UNIX, self.targets[1].socket_path)  # A shared directory shows its file, but nothing listens there.
        port = self.open_port_of_second_rank()
        port.listen()
        _nodes.connect(self.executor)
        self.executor.collective_rpc.assert_called_once_with(_nodes.listen, args=([1],))
        self.sender._recreate_all_sockets.assert_called_once()
        sockets: list[Any] = [_nodes.create_socket(lambda *_: mock.Mock(), self.sender, target) for target in self.sender.socket_params]
        sockets[0].connect.assert_not_called()
        sockets[1].connect.assert_called_once_with(f"tcp://127.0.0.1:{port.getsockname()[1]}")

    def test_refuses_to_start_if_the_port_cannot_be_reached(self) -> None:
        self.open_port_of_second_rank()
        with self.assertLogs("kvctrl_lmcache", "ERROR"), self.assertRaisesRegex(ValueError, "cannot reach rank 1 at tcp://127.0.0.1:"):
            _nodes.connect(self.executor)

    def test_brackets_an_ipv6_address(self) -> None:
        self.assertEqual(_nodes.Address("fd00::5", 7).url(), "tcp://[fd00::5]:7")
