"""Administers etcd through its HTTP interface. A call that fails raises AuthorityUnavailable."""

from __future__ import annotations

import base64
import http.client
import json
from contextlib import closing
from typing import Any
from urllib.parse import urlsplit

from p2pkv.errors import AuthorityUnavailable

TIMEOUT_S = 5.0
NODES_USER = "p2pkv"


def ask(url: str, body: object = None, token: str = "") -> Any:
    """Returns the JSON with which ``url`` answers a GET, or a POST of ``body``."""
    parts = urlsplit(url)
    method, content = ("GET", None) if body is None else ("POST", json.dumps(body))
    headers = {"Authorization": token} if token else {}
    try:
        with closing(http.client.HTTPConnection(parts.netloc, timeout=TIMEOUT_S)) as connection:
            connection.request(method, parts.path, content, headers)
            reply = connection.getresponse()
            answer = json.load(reply)
    except (OSError, ValueError, http.client.HTTPException) as e:
        raise AuthorityUnavailable(f"{url}: {e}") from None
    if reply.status != http.client.OK:
        raise AuthorityUnavailable(f"{url}: {answer}")
    return answer


def is_healthy(client_url: str) -> bool:
    """Returns True if the member is part of a working majority."""
    try:
        return bool(ask(f"{client_url}/health")["health"] == "true")
    except AuthorityUnavailable:
        return False


def members(peer_url: str) -> dict[str, int]:
    """Returns the ids that this member knows, by their peer URLs. It needs no majority."""
    return {member["peerURLs"][0]: member["id"] for member in ask(f"{peer_url}/members")}


def require_passwords(client_url: str, root_password: str, nodes_password: str) -> None:
    """Creates the users of a new cluster, and switches authentication on."""
    key, end = (base64.b64encode(bound).decode() for bound in (b"/p2pkv/", b"/p2pkv0"))
    auth = f"{client_url}/v3/auth"
    for name, password in ("root", root_password), (NODES_USER, nodes_password):
        ask(f"{auth}/role/add", {"name": name})
        ask(f"{auth}/user/add", {"name": name, "password": password})
        ask(f"{auth}/user/grant", {"user": name, "role": name})
    permission = {"permType": "READWRITE", "key": key, "range_end": end}
    ask(f"{auth}/role/grant", {"name": NODES_USER, "perm": permission})
    ask(f"{auth}/enable", {})


def replace_member(
    client_url: str, root_password: str, peer_url: str, former_id: int | None
) -> list[str]:
    """Adds a member at ``peer_url`` in place of the former one. Returns all members' peer URLs."""
    login = {"name": "root", "password": root_password}
    token = ask(f"{client_url}/v3/auth/authenticate", login)["token"]
    if former_id is not None:
        ask(f"{client_url}/v3/cluster/member/remove", {"ID": str(former_id)}, token)
    added = ask(f"{client_url}/v3/cluster/member/add", {"peerURLs": [peer_url]}, token)
    return [member["peerURLs"][0] for member in added["members"]]
