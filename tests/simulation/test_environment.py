"""The simulated loop, network and disks are at least as unreliable as real ones, and lose only what those may lose."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import Any

import pytest
from timetier.cluster.errors import Corrupt, Unavailable
from timetier.cluster.infra.transports.base import CallError
from timetier.cluster.model.blocks.block import checksum
from timetier.cluster.model.messages import Message, Ping, Pong
from timetier.cluster.nodes.cold.file_store import FileStore
from timetier.cluster.nodes.cold.repair import Repair
from timetier.cluster.nodes.cold.repair_log import OpenRepair, RepairLog, added, done
from timetier.cluster.nodes.replica.state.engine import EngineDamaged, EngineFailed

from .environment.cold_files import ColdFolder, SimFiles
from .environment.disk import SimDisk, SimEngine, open_sim_identity
from .environment.loop import Boot, Crashed, SimLoop
from .environment.network import NetworkConditions, SimNetwork
from .trace import Trace

FOLDER = Path("/engine")


def new_loop() -> SimLoop:
    def fail(_: Boot | None, error: BaseException) -> None:
        raise error

    return SimLoop(fail)  # type: ignore[abstract]  # the rest is for sockets


def new_boot(name: str = "node") -> Boot:
    return Boot(name, lambda: 0.001)


def new_disk(seed: int = 1) -> tuple[SimDisk, Boot]:
    disk, boot = SimDisk("node", Random(seed)), new_boot()
    disk.boot = boot
    return disk, boot


# ---- loop


def test_time_jumps_to_the_next_timer() -> None:
    loop, boot, seen = new_loop(), new_boot(), []

    async def sleep() -> None:
        for seconds in (10.0, 0.5, 1_000.0):
            await asyncio.sleep(seconds)
            seen.append(round(loop.time(), 1))

    task = loop.spawn(boot, sleep())
    assert loop.run(task.done, 5_000.0)
    assert seen == [10.0, 10.5, 1010.5]


def test_a_paused_boot_does_in_order_what_came_meanwhile_and_a_dead_one_nothing() -> None:
    loop, boot, seen = new_loop(), new_boot(), []

    async def count() -> None:
        try:
            for number in range(5):
                seen.append(number)
                await asyncio.sleep(1.0)
        finally:
            seen.append(-1)

    loop.spawn(boot, count())
    loop.run(lambda: len(seen) == 2, 10.0)
    loop.pause(boot)
    loop.run(lambda: False, 100.0)
    assert seen == [0, 1]
    loop.resume(boot)
    loop.run(lambda: len(seen) == 3, 0.1)
    assert seen == [0, 1, 2]
    boot.dead = True
    loop.run(lambda: False, 100.0)
    assert seen == [0, 1, 2]


def test_a_crash_inside_a_step_ends_the_step_and_is_no_error() -> None:
    loop, boot, seen = new_loop(), new_boot(), []

    async def crash() -> None:
        boot.dead = True
        raise Crashed

    async def wait_for_it() -> None:
        await asyncio.gather(asyncio.create_task(crash()), return_exceptions=True)
        seen.append("after the end")

    loop.spawn(boot, wait_for_it())
    loop.run(lambda: False, 1.0)
    assert not seen


def test_one_thread_does_one_thing_after_the_other() -> None:
    loop, boot, pool, ends = new_loop(), new_boot(), ThreadPoolExecutor(1), []

    async def work() -> None:
        jobs = [asyncio.get_running_loop().run_in_executor(pool, loop.time) for _ in range(3)]
        ends.extend([round(end, 4) for end in await asyncio.gather(*jobs)])

    task = loop.spawn(boot, work())
    assert loop.run(task.done, 1.0)
    assert ends == [0.001, 0.002, 0.003]


# ---- network


def ask(loop: SimLoop, network: SimNetwork, timeout_s: float = 1.0) -> tuple[Message | CallError, float]:
    async def call() -> Message | CallError:
        try:
            return await network.transport(boot).call("server", Ping(), timeout_s)
        except CallError as error:
            return error

    boot, began = new_boot("client"), loop.now
    task = loop.spawn(boot, call())
    assert loop.run(task.done, 10.0)
    return task.result(), loop.now - began


def serve(loop: SimLoop, answered: list[float]) -> tuple[SimNetwork, Boot]:
    async def handle(_: Message) -> Message:
        answered.append(loop.now)
        return Pong()

    network, server = SimNetwork(loop, Random(1), Trace(loop.time)), new_boot("server")
    network.register(server, handle)
    return network, server


def test_a_call_is_answered_after_a_round_trip() -> None:
    loop = new_loop()
    network, _ = serve(loop, [])
    answer, seconds = ask(loop, network)
    assert isinstance(answer, Pong) and 0.0004 <= seconds <= 0.003


@pytest.mark.parametrize(("cut", "arrives"), [(("client", "server"), 0), (("server", "client"), 1)])
def test_a_one_way_cut_loses_the_question_or_the_answer(cut: tuple[str, str], arrives: int) -> None:
    loop, answered = new_loop(), list[float]()
    network, _ = serve(loop, answered)
    network.cut(*cut)
    answer, _ = ask(loop, network)
    while isinstance(answer, CallError) and not answer.sent:  # occasionally a cut is detected immediately
        answer, _ = ask(loop, network)
    assert isinstance(answer, CallError) and answer.sent
    assert len(answered) == arrives
    network.heal()
    assert isinstance(ask(loop, network)[0], Pong)


def test_a_dead_server_refuses_and_a_doubled_one_way_frame_comes_twice() -> None:
    loop, answered = new_loop(), list[float]()
    network, server = serve(loop, answered)
    network.weather = NetworkConditions(doubled=1.0)
    assert isinstance(ask(loop, network)[0], Pong)
    loop.run(lambda: False, 5.0)
    assert len(answered) == 1  # as every transport promises
    assert network.transport(new_boot("client")).send("server", Ping())
    loop.run(lambda: False, 5.0)
    assert len(answered) == 3
    server.dead = True
    answer, _ = ask(loop, network)
    assert isinstance(answer, CallError) and not answer.sent


# ---- disks


def test_a_crash_keeps_what_was_synced_and_any_prefix_of_the_rest() -> None:
    kept = set()
    for seed in range(40):
        disk, boot = new_disk(seed)
        engine = SimEngine(disk, boot, FOLDER, create=True)
        for number in range(6):
            engine.put(b"%d" % number, b"x")
            engine.put(b"also %d" % number, b"x")
            engine.commit()
            if number == 2:
                engine.sync()
        disk.power_off()
        boot.dead = True
        with pytest.raises(Crashed):
            engine.get(b"0")
        disk.boot = new_boot()
        rows = dict(SimEngine(disk, disk.boot, FOLDER, create=False).scan(b"", b"\xff"))
        count = len(rows) // 2
        assert rows.keys() == {part for n in range(count) for part in (b"%d" % n, b"also %d" % n)}
        kept.add(count)
    assert kept == {3, 4, 5, 6}


def test_a_flush_covers_what_was_committed_before_it_began() -> None:
    disk, boot = new_disk()
    engine = SimEngine(disk, boot, FOLDER, create=True)
    engine.put(b"before", b"x")
    engine.commit()
    engine.work_begins("sync")
    engine.put(b"after", b"x")
    engine.commit()
    engine.sync()
    assert set(disk.engine.synced) == {b"before"}


@pytest.mark.parametrize("after", range(1, 5))
def test_a_planned_crash_falls_before_or_after_an_operation(after: int) -> None:
    disk, boot = new_disk()
    engine = SimEngine(disk, boot, FOLDER, create=True)
    ended: list[str] = []
    disk.on_crash = ended.append
    disk.crash_after = after
    with pytest.raises(Crashed):
        engine.put(b"1", b"x")
        engine.commit()
        engine.sync()
    assert ended == [["write", "written", "sync", "synced"][after - 1]]
    assert (b"1" in disk.engine.synced) is (after == 4)


def test_damage_and_failures_are_reported_never_skipped() -> None:
    disk, boot = new_disk()
    engine = SimEngine(disk, boot, FOLDER, create=True)
    for name in (b"1", b"2"):
        engine.put(name, b"x")
        engine.commit()
        engine.sync()
    for fault in ("full", "failing"):
        setattr(disk, fault, True)
        engine.put(b"3", b"x")
        with pytest.raises(EngineFailed):
            engine.commit()
        setattr(disk, fault, False)
    assert engine.get(b"1") == b"x"
    assert disk.engine.flip_row_bit(Random(1))
    with pytest.raises(EngineDamaged):
        list(engine.scan(b"", b"\xff"))
    assert disk.engine.flip_bit()
    with pytest.raises(Corrupt, match="checksum"):
        SimEngine(disk, boot, FOLDER, create=False)
    with pytest.raises(Corrupt, match="no database"):
        SimEngine(disk, boot, Path("/other"), create=False)


def test_an_old_folder_brings_back_old_rows_and_an_old_boot() -> None:
    disk, boot = new_disk()
    first = open_sim_identity(disk, boot, "c", may_format=True)
    engine = SimEngine(disk, boot, FOLDER, create=True)
    engine.put(b"1", b"old")
    engine.commit()
    engine.sync()
    saved = disk.copy_folder()
    engine.put(b"1", b"new")
    engine.commit()
    engine.sync()
    second = open_sim_identity(disk, boot, "c", may_format=False)
    disk.put_folder(saved)
    third = open_sim_identity(disk, boot, "c", may_format=False)
    assert (first.boot, second.boot, third.boot) == (1, 2, 2)
    assert second.boot_number != third.boot_number
    assert SimEngine(disk, boot, FOLDER, create=False).get(b"1") == b"old"


# ---- cold files


def cold_store(folder: ColdFolder, boot: Boot) -> FileStore:
    return FileStore("/cold", 1, files=SimFiles(folder, boot, lambda: 0), clock=lambda: 0.0, wall_s=lambda: 0.0).open()


def write(store: FileStore, name: str, data: bytes) -> None:
    store.write_piece(name, 0, 0, data, last=True, crc=checksum(data))


def test_a_verified_cold_file_survives_every_crash_and_a_half_written_one_leaves_no_trace() -> None:
    for seed in range(20):
        disk, boot = new_disk(seed)
        folder = ColdFolder(disk)
        store = cold_store(folder, boot)
        write(store, "whole", b"x" * 100)
        store.write_piece("half", 0, 0, b"y" * 100, last=False, crc=0)
        disk.power_off()
        again = cold_store(folder, boot)
        assert [entry.name for entry in again.list_files()[0]] == ["whole"]
        assert again.read_piece("whole", 0, 200)[1] == b"x" * 100


def test_names_and_bytes_that_were_not_synced_may_be_lost() -> None:
    found: set[Any] = set()
    for seed in range(40):
        disk, boot = new_disk(seed)
        folder = ColdFolder(disk)
        files = SimFiles(folder, boot, lambda: 0)
        path = Path("/cold/disk-0/file")
        with files.open(path, create=True) as opened:
            opened.write(b"abc", 0)
        disk.power_off()
        found.add(bytes(folder.names[path].data) if path in folder.names else None)
    assert None in found and len(found) > 2


@pytest.mark.parametrize(
    ("damage", "error"),
    [
        (lambda disk, folder, path: folder.flip_bit(path, 5), Corrupt),
        (lambda disk, folder, path: folder.lose(path), Corrupt),
        (lambda disk, folder, path: setattr(disk, "failing", True), Unavailable),
    ],
)
def test_damage_to_a_cold_file_is_noticed(
    damage: Callable[[SimDisk, ColdFolder, Path], None], error: type[Exception]
) -> None:
    disk, boot = new_disk()
    folder = ColdFolder(disk)
    store = cold_store(folder, boot)
    write(store, "file", b"abcdefgh")
    damage(disk, folder, folder.files()[0])
    with pytest.raises(error):
        store.read_block("file", 0, 8, checksum(b"abcdefgh"))


def test_what_the_repair_queue_has_noted_survives_every_crash_of_its_disk() -> None:
    for seed in range(150):
        disk, boot = new_disk(seed)
        folder, random = ColdFolder(disk), Random(seed)
        place = Path("/cold")
        open_, doubtful = set[Repair](), set[Repair]()
        disk.crash_after = random.randrange(1, 60)
        disk.on_crash = lambda what: None
        try:
            log = RepairLog(SimFiles(folder, boot, lambda: 0), place)
            for number in range(20):
                one = OpenRepair(Repair(f"f{number}", 8, 9, number, False), 1.0)
                doubtful = {one.repair}
                if random.random() < 0.2:
                    log.rewrite([*(OpenRepair(repair, 1.0) for repair in sorted(open_)), one])
                else:
                    log.append([added(one)])
                open_.add(one.repair)
                if random.random() < 0.5:
                    ended = random.choice(sorted(open_))
                    doubtful = {ended}
                    open_.discard(ended)
                    log.append([done(ended.place)])
                doubtful = set()
        except Crashed:
            boot = disk.boot = new_boot()
        disk.crash_after = None
        disk.power_off()
        found = {one.repair for one in RepairLog(SimFiles(folder, boot, lambda: 0), place).read()}
        assert found - doubtful == open_ - doubtful, f"seed {seed}"
