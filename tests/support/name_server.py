"""Real name servers on loopback. Creating them moves the process into network and mount namespaces."""

import socket
import struct
import threading
from pathlib import Path

from tests.support import awkward

LIVE, DEAD = "127.0.0.1", "127.0.0.2"
_HEADER_BYTES = 12
_TYPE_A = 1
_CLASS_IN = 1
_FLAGS_FOUND = 0x8180
_FLAGS_NO_SUCH_NAME = 0x8183
_NAME_OF_THE_QUESTION = 0xC000 | _HEADER_BYTES  # a pointer to the name that follows the header


class NameServers:
    """Two DNS servers: the one at LIVE responds, and the one at DEAD ignores all queries.

    Names are identified by their first label, such as "n1" for n1.example.

    Attributes:
        records: The IPv4 addresses of each name.
        hung: The names for which LIVE ignores queries too.
        delay_s: How long LIVE waits before it responds.
    """

    def __init__(self, directory: Path) -> None:
        awkward.enter_namespaces()
        awkward.start_loopback()

        self.records: dict[str, list[str]] = {}
        self.hung: set[str] = set()
        self.delay_s = 0.0
        self._sockets = {ip: socket.socket(type=socket.SOCK_DGRAM) for ip in (LIVE, DEAD)}
        for ip, server in self._sockets.items():
            server.bind((ip, 53))

        # Replace the resolver's configuration, inside the new mount namespace.
        self._resolv_conf = directory / "resolv.conf"
        self._resolv_conf.touch()
        switch = directory / "nsswitch.conf"
        switch.write_text("hosts: files dns\n")  # Other sources could reach a resolver of the machine.
        for file in (self._resolv_conf, switch):
            if (target := Path("/etc", file.name)).exists():
                awkward.bind_mount(file, target)

        threading.Thread(target=self._serve, daemon=True).start()

    def use(self, ips: list[str], options: str) -> None:
        """Make all processes in the namespace query these servers, in this order."""
        self._resolv_conf.write_text("".join(f"nameserver {ip}\n" for ip in ips) + f"options {options}\n")

    def _serve(self) -> None:
        """Respond to the queries at LIVE, in the message format of RFC 1035."""
        server = self._sockets[LIVE]
        while True:
            query, caller = server.recvfrom(512)
            question = query[_HEADER_BYTES:]
            label = question[1 : 1 + question[0]].decode()  # A label begins with its length.
            if label in self.hung:
                continue

            record_type, _ = struct.unpack(">2H", question[-4:])
            ips = self.records.get(label, []) if record_type == _TYPE_A else []
            flags = _FLAGS_FOUND if label in self.records else _FLAGS_NO_SUCH_NAME

            # The header has the query's id, the flags, and the number of items in each section.
            response = query[:2] + struct.pack(">5H", flags, 1, len(ips), 0, 0) + question
            for ip in ips:
                # Name, type, class, time to live, length of the address, and address.
                fields = _NAME_OF_THE_QUESTION, _TYPE_A, _CLASS_IN, 0, 4, socket.inet_aton(ip)
                response += struct.pack(">3HIH4s", *fields)
            threading.Timer(self.delay_s, server.sendto, (response, caller)).start()
