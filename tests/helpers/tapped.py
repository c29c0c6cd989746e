"""A relay on loopback that records what it forwards, and can alter a byte."""

import socket
import threading
from contextlib import suppress


class Tap:
    """Forwards a free port of the address ``listen`` to the same port of ``target``."""

    def __init__(self, listen, target):
        self.flows = []
        """The bytes of each direction of each connection."""
        self.altered = 0
        self._alter = {}
        self._sockets = [socket.create_server((listen, 0))]
        self.port = self._sockets[0].getsockname()[1]
        self._target = target, self.port
        threading.Thread(target=self._accept, daemon=True).start()

    def alter(self, way, after):
        """Flips a bit once ``after`` more bytes have gone this way, "in" or "out" of the target."""
        self._alter[way] = after

    def spare_connections(self):
        """Keeps ``alter`` away from the connections that exist now."""
        self._alter = {}

    def _accept(self):
        with suppress(OSError):
            while True:
                near, _ = self._sockets[0].accept()
                self._sockets.append(near)
                self._sockets.append(far := socket.create_connection(self._target))
                for ends in (near, far, "in"), (far, near, "out"):
                    ends[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=self._forward, args=ends, daemon=True).start()

    def _forward(self, source, sink, way):
        self.flows.append(flow := bytearray())
        alter = self._alter
        with suppress(OSError):
            while data := bytearray(source.recv(1 << 16)):
                flow += data
                if (after := alter.pop(way, None)) is not None and after < len(data):
                    data[after] ^= 1
                    self.altered += 1
                elif after is not None:
                    alter[way] = after - len(data)
                sink.sendall(data)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def close(self):
        for sock in self._sockets:
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()
