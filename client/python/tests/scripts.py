"""Reads `testdata/failures.txt`, which explains its format, and plays the part of its servers."""

import asyncio
import contextlib
import math
import re
import socket
import time
import uuid
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

Fields = dict[str, str]

SERVERS = "ABCDER"


def read_scenarios() -> dict[str, list[str]]:
    """Returns the lines of each scenario, after those that all share, with the defined words replaced."""
    definitions: dict[str, list[str]] = {}
    scenarios: dict[str, list[str]] = {}
    lines = shared = []

    def expand(words: list[str]) -> list[str]:
        return [part for word in words for part in definitions.get(word, [word])]

    for line in (Path(__file__).parents[2] / "testdata" / "failures.txt").read_text().splitlines():
        match line.split():
            case [] | ["#", *_]:
                pass
            case ["==", *name]:
                lines = scenarios[" ".join(name)] = shared.copy()
            case ["define", name, *words]:
                definitions[name] = expand(words)
            case _:
                left, arrow, right = line.partition(" -> ")
                lines.append(left + arrow + " ".join(expand(right.split())))
    return scenarios


def to_fields(words: list[str]) -> Fields:
    return {name: value for name, _, value in (word.partition("=") for word in words)}


def to_seconds(text: str) -> float:
    return float(text.removesuffix("ms")) / 1000


def to_id(letter: str) -> str:
    return str(uuid.UUID(int=ord(letter)))


@dataclass
class Rule:
    """A request that the client may or must send, and the response."""

    line: str
    least: int
    most: float
    server: str
    method: str
    path: str
    patterns: list[str]
    response: list[str]
    count: int = 0

    @staticmethod
    def parse(line: str) -> "Rule | None":
        request, _, response = line.partition(" -> ")
        found = re.fullmatch(r"\s*(?:(\d+)(\.\.)?(\d+)? )?([A-Z]|any) ([A-Z]+) (/\S*)(.*)", request)
        if not found:
            return None
        least, is_range, most, server, method, path, patterns = found.groups()
        limit = float(most or math.inf) if is_range else int(least or 1)
        return Rule(line.strip(), int(least or 1), limit, server, method, path, patterns.split(), response.split())


class Script:
    """The servers of one scenario, and what they expect.

    Attributes:
        ports: The port of each server, by its letter.
        standing: The rules that hold for the rest of the scenario, latest first.
        expected: The rules of the current call, in order.
    """

    def __init__(self) -> None:
        self.ports: dict[str, int] = {}
        self.standing: list[Rule] = []
        self.expected: list[Rule] = []
        self.unexpected: list[str] = []
        self._variables: Fields = {}
        self._last_request_at = time.monotonic()
        self._connections: dict[asyncio.StreamWriter, asyncio.Task[None] | None] = {}
        self._sockets = contextlib.ExitStack()

    @contextlib.asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        servers = [await asyncio.start_server(self._serve, "127.0.0.1", 0) for _ in SERVERS]
        self.ports = {name: it.sockets[0].getsockname()[1] for name, it in zip(SERVERS, servers, strict=True)}
        try:
            yield
        finally:
            self._sockets.close()
            for server in servers:
                server.close()
            for writer in self._connections:
                writer.close()
            await asyncio.gather(*filter(None, self._connections.values()))

    @property
    def missing(self) -> list[str]:
        """The requests that the current call has not yet sent."""
        return [f"{rule.line} (got {rule.count})" for rule in self.expected if rule.count < rule.least]

    def address(self, name: str) -> str:
        if name in self.ports:
            return f"127.0.0.1:{self.ports[name]}"
        # The socket stays bound, so that no other test gets its port.
        unused = self._sockets.enter_context(socket.socket())
        unused.bind(("127.0.0.1", 0))
        if name == "deaf":
            # Linux ignores new connections while the queue is full.
            unused.listen(1)
            for _ in range(2):
                self._sockets.enter_context(socket.create_connection(unused.getsockname()))
        return f"127.0.0.1:{unused.getsockname()[1]}"

    def name_in_order(self, endpoints: tuple[str, ...]) -> None:
        """Renames the nodes, so that the client tries A first."""
        names = {port: name for name, port in self.ports.items()}
        ports = [port for endpoint in endpoints if (port := int(endpoint.rpartition(":")[2])) in names]
        self.ports.update(zip(sorted(names[port] for port in ports), ports, strict=True))

    def matches(self, patterns: list[str], fields: Fields) -> bool:
        """Returns whether all patterns match, and if so, keeps the values of their variables."""
        variables = self._variables.copy()
        if all(_matches(self._fill(pattern), fields, variables) for pattern in patterns):
            self._variables = variables
            return True
        return False

    def _fill(self, text: str) -> str:
        text = re.sub(r"<([A-Z])\.port>", lambda found: str(self.ports[found[1]]), text)
        return re.sub(r"<([A-Z])>", lambda found: to_id(found[1]), text)

    def _pick_response(self, server: str, method: str, path: str, fields: Fields) -> list[str]:
        due = []
        for rule in self.expected:
            due.append(rule)
            if rule.count < rule.least:
                break
        for rule in due + self.standing:
            is_meant = rule.server in (server, "any") and (rule.method, rule.path) == (method, path)
            if is_meant and rule.count < rule.most and self.matches(rule.patterns, fields):
                rule.count += 1
                return [self._fill(word.replace("<self>", f"<{server}>")) for word in rule.response]
        self.unexpected.append(f"{server} {method} {path} {fields}")
        return ["400", '{"error":{"code":"bad_request","message":"unexpected"}}']

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections[writer] = asyncio.current_task()
        connection: Fields = {}
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            while True:
                first, *headers = (await reader.readuntil(b"\r\n\r\n")).decode().strip().splitlines()
                method, target, _ = first.split()
                path, _, query = target.partition("?")
                fields = connection | to_fields(query.split("&"))
                fields |= {name.lower(): value for name, value in (header.split(": ", 1) for header in headers)}
                await reader.readexactly(int(fields.get("content-length", 0)))
                fields["pause"] = f"{(time.monotonic() - self._last_request_at) * 1000:.0f}ms"
                self._last_request_at = time.monotonic()
                connection = {"reused": ""}

                [server] = (name for name, port in self.ports.items() if port == writer.get_extra_info("sockname")[1])
                response = self._pick_response(server, method, path, fields)
                if response == ["hang"]:
                    await reader.read()
                if response in (["hang"], ["close"]):
                    return
                delay, message = _encode(response, fields)
                await asyncio.sleep(delay)
                writer.write(message)


def _matches(pattern: str, fields: Fields, variables: Fields) -> bool:
    if pattern.startswith("!"):
        return pattern[1:] not in fields
    name, operator, wanted = [*re.split("([=~<>])", pattern, maxsplit=1), "", ""][:3]
    if (value := fields.get(name)) is None:
        return False
    if wanted.startswith("$"):
        variable, suffix = wanted[:2], wanted[2:]
        text = value.removesuffix(suffix)
        if variable not in variables and text not in variables.values():
            variables[variable] = text
        return value.endswith(suffix) and variables.get(variable) == text
    match operator:
        case "=":
            return value == wanted
        case "<":
            return to_seconds(value) < to_seconds(wanted)
        case ">":
            return to_seconds(value) > to_seconds(wanted)
    return wanted in value


def _encode(response: list[str], request: Fields) -> tuple[float, bytes]:
    """Returns the delay of a response, and its bytes."""
    status, *words = response
    headers: Fields = {}
    body = ""
    for word in words:
        if word.startswith("!"):
            del headers[word[1:]]
        elif "=" in word:
            headers |= to_fields([word])
        else:
            body = word
    delay = headers.pop("after", "0ms")
    lines = [f"HTTP/1.1 {status} X", f"content-length: {len(body)}", *map(": ".join, headers.items()), "", body]
    return to_seconds(request.get(delay, delay)), "\r\n".join(lines).encode()
