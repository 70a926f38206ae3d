"""Interaction scripts: the consensus protocol as commands and their output, after etcd's raft (`testdata/*.txt`).

A script is a text file of blocks: commands, a line `----`, and the resulting events; lines with `#` are comments.

    # The first entry of a timeline waits for the disk of its own replica.
    write r0 alice@10=hello id=a
    ----
    r0 waits for its disk

`Interpreter.run` executes one command on a `ManualGroup` and returns the events (a script has `ok` if there are
none). Commands:

    cluster [replicas=3] [ids=128] [keep=256] [transfer=1048576]      start a group (W, entries kept, installment bytes)
    write rN OWNER@TIME[:ID]=VALUE ... id=REQUEST [seen=V] [if=V] [timeout=2s]
    delete rN OWNER@TIME[:ID] ... id=REQUEST ...      wipe rN OWNER id=REQUEST ...
    append rN OWNER VALUE ... id=REQUEST ...          the store's clock always says 10
    fill rN OWNER entries=N among=rN,rM     write entries that only these replicas receive, one item each (@ENTRY=x)
    link rN OWNER window=A..B id=REQUEST    sink rN's rows of a window into a file; commit the link to it
    unlink FILE                             remove a cold file
    settle rN OWNER/ENTRY [timeout=2s]      have a replica determine whether an entry was chosen
    get OWNER [limit=10]      newreader     have the reader request the newest items; replace it by one without a cache
    rejoin rN                               start to rejoin, or continue after a pause
    answer rN|cN ...          fail rN|cN    answer or fail the pending calls of reader and rejoin (c0: a cold node)
    read OWNER rN rM ...                    versions of these replicas, and the verdict of `Votes` on them
    look rN OWNER [have=V] [proof=V@BALLOT] what a reader gets from one replica
    fetch rN OWNER from=rM                  report to rN, as a comparison does, that it is behind rM
    chores rN                               trim, evict, purge until nothing is left
    sync rN ...       tick TIME [rN ...]    fsync; advance clocks
    deliver|drop|copy SELECTION             SELECTION: `all`, `rN->rM`, `rN->` or `->rM`, then kinds of messages;
    hold SELECTION as=NAME                  `first` takes only one of them. `copy` delivers and keeps.
    release NAME                            `hold` sets messages aside, `release` puts them back in flight
    messages          state OWNER           boots
    stabilize [rN ...]                      sync and deliver until nothing is left; prints answers only
    rest                                    the same, then a second passes: everything known is on all disks
    crash rN [keep=none|all|COUNT]          COUNT: writes not fsync'd that reached the disk nevertheless
    start rN [boot=N] restart rN            the next boot; `restart` also has all replicas greet each other
    pause rN          resume rN             suspend and continue a process
    lose rN                                 delete the disk of a replica that is down: a new incarnation
    copydisk rN as=NAME   putback rN NAME   keep a copy of the disk of a replica that is down; restore it later

Ballots are `ROUND.BOOT`, boots `rN.iINCARNATION.bBOOT`: see `text.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from timetier.cluster.errors import Unavailable
from timetier.cluster.infra.scripting.votes import OPEN, PROVEN, Votes
from timetier.cluster.model.blocks.link import encode_link
from timetier.cluster.model.keys import bucket_of, system_timeline
from timetier.cluster.model.messages import (
    APPEND,
    DELETE,
    DELTA,
    PUT,
    WIPE,
    AskAccepted,
    AskChanged,
    AskChosen,
    AskVersions,
    BlockRead,
    Check,
    Known,
    Message,
    Settle,
    Versions,
    Write,
    pack_i64,
    pack_u32,
)
from timetier.cluster.nodes.replica.query_dispatch import ask
from timetier.cluster.nodes.replica.state.settings import ReplicaSettings

from interaction.answers import answer_text, version_and_open
from interaction.calls import ManualScriptRunner
from interaction.command import Command, ScriptError, parse_ballot, replica_number, request_id, seconds
from interaction.group import ManualGroup, Member, MessageInFlight
from interaction.reader import ColdFileStore, ScriptedReader
from interaction.rejoin import ScriptedRejoin
from interaction.text import boot_id_text, message_text, owner_key


class Interpreter:
    """Executes the commands of one script. Every command is a method `_do_NAME`."""

    def __init__(self) -> None:
        self._group: ManualGroup | None = None
        self._aside: dict[str, list[MessageInFlight]] = {}
        self._folders: dict[str, Member] = {}
        self._asked: dict[int, tuple[str, Callable[[Message], None]]] = {}  # token -> text of the request, and callback
        self._tokens = 0
        self._shelf = ColdFileStore()
        self._reader = ScriptedReader(3, self._say)
        self._rejoins: dict[int, ScriptedRejoin] = {}

    def run(self, line: str) -> str:
        """Execute one command, and return the resulting events as lines."""
        command = Command.parse(line)
        method: Callable[[Command], None] | None = getattr(self, f"_do_{command.name}", None)
        if method is None:
            raise ScriptError(f"there is no command {command.name!r}")
        if self._group is not None:
            self._group.events.clear()
        method(command)
        return "\n".join(self.group.events)

    @property
    def group(self) -> ManualGroup:
        if self._group is None:
            raise ScriptError("begin with `cluster`")
        return self._group

    def _say(self, text: str) -> None:
        self.group.events.append(text)

    # ---- the group and its replicas

    def _do_cluster(self, command: Command) -> None:
        settings = ReplicaSettings(
            request_id_entries=command.number("ids", 128),
            log_keep_entries=command.number("keep", 256),
            transfer_bytes=command.number("transfer", 1 << 20),
            backoff_s=0.01,  # the scripts' times rely on it
        )
        self._group = ManualGroup(command.number("replicas", 3), settings)
        self._group.on_answer = self._on_answer
        self._reader = ScriptedReader(len(self._group.members), self._say)
        self._shelf = ColdFileStore()
        self._rejoins = {}
        self._group.events.clear()

    def _do_start(self, command: Command) -> None:
        number = command.replica()
        self.group.start(number, command.number("boot", 0))
        self._say_state(number)

    def _do_restart(self, command: Command) -> None:
        number = command.replica()
        self.group.start(number)
        self.group.join(number)
        self.group.events.clear()
        self._say_state(number)

    def _say_state(self, number: int) -> None:
        replica = self.group.replica(number)
        self._say(f"r{number} is {replica.state} as {boot_id_text(replica.core.boot_id)}")

    def _do_crash(self, command: Command) -> None:
        known = {"none": 0, "all": 1 << 30}
        keep = command.option("keep", "none")
        self.group.crash(command.replica(), known[keep] if keep in known else command.number("keep"))

    def _do_pause(self, command: Command) -> None:
        self.group.members[command.replica()].paused = True

    def _do_resume(self, command: Command) -> None:
        self.group.members[command.replica()].paused = False

    def _do_lose(self, command: Command) -> None:
        self.group.lose_disk(command.replica())

    def _do_copydisk(self, command: Command) -> None:
        self._folders[command.option("as")] = self.group.copy_disk(command.replica())

    def _do_putback(self, command: Command) -> None:
        self.group.put_back(command.replica(), self._folders[command.args[1]])

    def _do_sync(self, command: Command) -> None:
        for number in command.replicas():
            self.group.sync(number)

    def _do_tick(self, command: Command) -> None:
        for number in command.replicas() or self.group.up():
            self.group.tick(number, seconds(command.args[0]))

    def _do_chores(self, command: Command) -> None:
        number = command.replica()
        member, replica = self.group.members[number], self.group.replica(number)
        before = len(list(member.engine.scan(b"R", b"S")))
        while replica.run_maintenance(member.now):
            pass
        self.group.after_step(number)
        gone = before - len(list(member.engine.scan(b"R", b"S")))
        left = replica.maintenance.pending
        self._say(f"r{number} deletes {gone} rows" + (f", {left} chores left" if left else ""))

    # ---- messages in flight

    def _select(self, command: Command) -> list[MessageInFlight]:
        where, *kinds = command.args or ["all"]
        once = "first" in kinds
        kinds = [kind for kind in kinds if kind != "first"]
        source, arrow, target = where.partition("->")
        if where != "all" and not arrow:
            raise ScriptError(f"{where!r} selects nothing: write all, r0->r1, r0-> or ->r1")
        found = [
            flight
            for flight in self.group.flights
            if (where == "all" or not source or flight.source == replica_number(source))
            and (where == "all" or not target or flight.target == replica_number(target))
            and (not kinds or message_text(flight.message).split()[0] in kinds)
        ]
        if not found:
            raise ScriptError(f"no message in flight is meant by {' '.join(command.args)!r}")
        return found[:1] if once else found

    def _take(self, command: Command) -> list[MessageInFlight]:
        found = self._select(command)
        for flight in found:
            self.group.flights.remove(flight)
        return found

    def _do_deliver(self, command: Command) -> None:
        for flight in self._take(command):
            if self.group.members[flight.target].paused:
                self.group.flights.append(flight)
            else:
                self.group.deliver(flight)

    def _do_copy(self, command: Command) -> None:
        for flight in self._select(command):
            self.group.deliver(flight)

    def _do_drop(self, command: Command) -> None:
        for flight in self._take(command):
            self._say(f"lost: {flight}")

    def _do_hold(self, command: Command) -> None:
        for flight in self._take(command):
            self._aside.setdefault(command.option("as"), []).append(flight)
            self._say(f"held: {flight}")

    def _do_release(self, command: Command) -> None:
        self.group.flights += self._aside.pop(command.args[0])

    def _do_messages(self, _command: Command) -> None:
        for flight in self.group.flights:
            self._say(str(flight))
        for name, flights in self._aside.items():
            for flight in flights:
                self._say(f"{name}: {flight}")
        if not self.group.events:
            self._say("none")

    def _do_stabilize(self, command: Command) -> None:
        self.group.stabilize(command.replicas() or self.group.up())
        self._keep_answers()

    def _do_rest(self, _command: Command) -> None:
        self.group.rest()
        self._keep_answers()

    def _keep_answers(self) -> None:
        events = self.group.events
        events[:] = [event for event in events if " answers " in event or event.startswith("reader ")]

    # ---- requests

    def _ask(self, number: int, what: str, message: Message, then: Callable[[Message], None] = lambda _m: None) -> None:
        """Pass a request to a replica. Its answer is printed when it arrives, and passed to `then`."""
        self._tokens += 1
        self._asked[self._tokens] = what, then
        replica, now = self.group.replica(number), self.group.members[number].now
        try:
            if isinstance(message, Write):
                replica.write(now, self._tokens, message)
            elif isinstance(message, Settle):
                replica.settle(now, self._tokens, message)
            elif isinstance(message, AskVersions | Check | AskAccepted | AskChanged | AskChosen):
                ask(replica, now, self._tokens, message)
        except Unavailable as error:
            self._say(f"r{number} refuses: {error.message}")
            return
        self.group.after_step(number)

    def _on_answer(self, number: int, token: int, message: Message) -> None:
        what, then = self._asked.pop(token)
        self._say(f"r{number} answers {what}: {answer_text(message)}")
        then(message)

    def _send_write(self, command: Command, key: bytes, mutations: list[tuple[int, bytes, bytes]]) -> None:
        name = command.option("id")
        message = Write(
            1,
            [key],
            [request_id(name)],
            pack_i64([command.number("seen", 0)]),
            pack_i64([command.number("if", -1)]),
            pack_u32([len(mutations)]),
            bytes(kind for kind, _, _ in mutations),
            [item for _, item, _ in mutations],
            [content for _, _, content in mutations],
            command.milliseconds("timeout", "2s"),
        )
        self._ask(command.replica(), name, message)

    def _do_write(self, command: Command) -> None:
        key, items = command.items()
        self._send_write(command, key, [(PUT, item, value) for item, value in items])

    def _do_fill(self, command: Command) -> None:
        """Write filler entries: each is chosen and applied by `among`, and no other replica receives it."""
        number, owner = command.replica(), command.args[1]
        among = [replica_number(word) for word in command.option("among").split(",")]
        timeline = self.group.replica(number).core.timelines.of(owner_key(owner))
        first = timeline.chosen + 1
        for _ in range(command.number("entries")):
            entry = timeline.chosen + 1
            options = {"id": f"fill{entry}", "seen": str(timeline.chosen)}
            self._do_write(Command("write", [f"r{number}", f"{owner}@{entry}=x"], options))
            self.group.stabilize(among)
            self.group.flights[:] = [f for f in self.group.flights if f.source not in among or f.target in among]
            if timeline.chosen < entry:
                raise ScriptError(f"entry {entry} was not chosen")
        self.group.events.clear()
        self._say(f"{command.option('among')}: entries {first}..{timeline.chosen}")

    def _do_delete(self, command: Command) -> None:
        key, items = command.items()
        self._send_write(command, key, [(DELETE, item, b"") for item, _ in items])

    def _do_wipe(self, command: Command) -> None:
        self._send_write(command, command.owner(), [(WIPE, b"", b"")])

    def _do_append(self, command: Command) -> None:
        time = (10).to_bytes(4, "big")  # units per second: all clocks are at one second
        self._send_write(command, command.owner(), [(APPEND, time, value.encode()) for value in command.args[2:]])

    def _do_link(self, command: Command) -> None:
        key = command.owner()
        low, high = map(int, command.option("window").split(".."))
        link = self._shelf.sink(self.group, command.replica(), key, (low, high))
        self._send_write(command, system_timeline(bucket_of(key)), [(PUT, link.key, encode_link(link))])

    def _do_unlink(self, command: Command) -> None:
        del self._shelf.files[command.args[0]]

    def _do_settle(self, command: Command) -> None:
        owner, _, entry = command.args[1].partition("/")
        message = Settle([owner_key(owner)], pack_i64([int(entry)]), command.milliseconds("timeout", "2s"))
        self._ask(command.replica(), f"settle {command.args[1]}", message)

    def _do_fetch(self, command: Command) -> None:
        number, peer, key = command.replica(), replica_number(command.option("from")), command.owner()
        chosen = self.group.replica(peer).core.timelines.of(key).chosen
        if not self.group.replica(number).note_behind(self.group.members[number].now, peer, key, chosen):
            self._say(f"r{number} is not behind")
        self.group.after_step(number)

    # ---- questions

    def _do_read(self, command: Command) -> None:
        votes = Votes(len(self.group.members))
        for number in command.replicas():
            if number not in self.group.up():
                self._say(f"r{number} does not answer")
                continue
            self._ask(number, "read", AskVersions([command.owner(0)]), partial(_count, votes, f"r{number}"))
        verdict = votes.verdict()
        if verdict.state == PROVEN:
            self._say(f"proven: version {verdict.version}")
        elif verdict.state == OPEN:
            self._say(f"nobody can tell whether entry {verdict.version} was chosen")
        else:
            self._say("too few answers")

    def _do_look(self, command: Command) -> None:
        known = []
        if "proof" in command.options:
            entry, ballot = command.option("proof").split("@")
            known = [Known(0, int(entry), parse_ballot(ballot))]
        message = Check(
            [command.owner()],
            pack_i64([command.number("have", -1)]),
            bytes((DELTA,)),
            [b""],
            pack_u32([1000]),
            known,
        )
        self._ask(command.replica(), "look", message)

    def _do_get(self, command: Command) -> None:
        self._reader.get(command.owner(0), command.number("limit", 10))

    def _do_newreader(self, _command: Command) -> None:
        self._reader = ScriptedReader(len(self.group.members), self._say)

    def _do_rejoin(self, command: Command) -> None:
        number = command.replica()
        rejoin = self._rejoins.get(number)
        if rejoin is None or not rejoin.is_of_present_boot:
            rejoin = self._rejoins[number] = ScriptedRejoin(self.group, number, self._say)
        if rejoin.asks:
            raise ScriptError(f"the rejoin of r{number} waits for answers")
        rejoin.go_on()

    def _do_answer(self, command: Command) -> None:
        for name in command.args:
            for asker, at, message in self.questions(name):
                if isinstance(message, BlockRead):
                    asker.answer(at, self._shelf.read(message))
                    continue
                self._ask(replica_number(name), asker.name, message, partial(asker.answer, at))

    def _do_fail(self, command: Command) -> None:
        for name in command.args:
            for asker, at, _ in self.questions(name):
                asker.answer(at, None)

    def questions(self, name: str) -> list[tuple[ManualScriptRunner, int, Message]]:
        """Return the pending calls to a node."""
        askers: list[ManualScriptRunner] = [self._reader, *self._rejoins.values()]
        found = [(asker, *question) for asker in askers for question in asker.waiting(name)]
        if not found:
            raise ScriptError(f"nobody waits for an answer of {name}")
        return found

    def _do_state(self, command: Command) -> None:
        described: dict[str, list[int]] = {}
        for number in range(len(self.group.members)):
            described.setdefault(self.group.describe(number, command.owner(0)), []).append(number)
        for text, numbers in described.items():
            self._say(f"{' '.join(f'r{number}' for number in numbers)}: {text}")

    def _do_boots(self, _command: Command) -> None:
        for number in self.group.up():
            boot_ids = self.group.replica(number).core.boot_ids
            self._say(f"r{number} knows {', '.join(boot_id_text(boot_ids[peer]) for peer in sorted(boot_ids))}")


def _count(votes: Votes, name: str, answer: Message) -> None:
    assert isinstance(answer, Versions), "a question for versions is answered by versions"
    votes.add(name, *version_and_open(answer))
