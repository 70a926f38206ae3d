"""`examples/ledger.py` and its page in the guide do as they say."""

from __future__ import annotations

import csv
import importlib
import itertools
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import pytest
import timetier
from support.page_examples import examples, guide_blocks, run_examples
from support.waiting import TIMEOUT_S
from timetier.benchmarks.systems import servers
from timetier.jobs.command_line import commands
from timetier.jobs.commands.common import run_command

ROOT = Path(__file__).parent.parent
YEAR = datetime.now(UTC).year - 2

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def recipe():
    with pytest.MonkeyPatch.context() as patches:
        patches.syspath_prepend(ROOT / "examples")
        yield importlib.import_module("ledger")
    del sys.modules["ledger"]


@pytest.fixture(scope="module")
def store(recipe):
    with local(recipe) as opened:
        yield opened


@pytest.fixture
def ledger(recipe, store):
    return recipe.Ledger(store)


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Runs a command on a local store, which must succeed."""
    monkeypatch.chdir(tmp_path)  # commands change it

    def run_on(store, *words):
        assert run_command(commands, [*map(str, words), "--data-dir", str(store.folder)]) == 0

    return run_on


def local(recipe, *folder):
    return timetier.local(*folder, config=recipe.CONFIG | {"buckets": 64, "client": {"timeout_s": 120}})


def opened(ledger, **balances):
    for account, amount in balances.items():
        ledger.open(account)
        ledger.book(account, Decimal(amount), payment_id="opening")


def history(ledger, account):
    """Return an account's entries, which must lead to its balance without a gap, a repetition or an overdraft."""
    entries = [item.value for item in ledger.entries.iterate(account, oldest_first=True)]
    balances = list(itertools.accumulate(entry.amount for entry in entries))
    assert [(entry.number, entry.balance) for entry in entries] == list(enumerate(balances, 1))
    assert min(balances) >= 0 and balances[-1] == ledger.balance(account)
    assert len({entry.payment_id for entry in entries}) == len(entries)
    return entries


def test_twin_requests_book_once_and_overdraw_nothing(recipe, store, ledger, capsys):
    recipe.main(store)
    assert capsys.readouterr().out.splitlines()[:2] == [
        "before the worker: alice has 9.70, bob 0.00",
        "after the worker:  alice has 9.70, bob 90.30",
    ]
    assert [len(history(ledger, account)) for account in ("alice", "bob")] == [4, 3]


@pytest.mark.parametrize("is_applied", [False, True])
def test_a_transfer_is_made_once_whichever_write_fails(ledger, monkeypatch, is_applied):
    sender, receiver = f"from-{is_applied}", f"to-{is_applied}"
    opened(ledger, **{sender: 100, receiver: 0})
    ledger.empty_outbox(sender)
    failed = set()

    def fail_once(name):
        write = getattr(timetier.Table, name)

        def failing(table, first, *others, **named):
            step = (name, table.name, repr(first))
            if step in failed:
                return write(table, first, *others, **named)
            failed.add(step)
            if is_applied:
                write(table, first, *others, **named)
            raise timetier.OutcomeUnknown("no answer")

        monkeypatch.setattr(timetier.Table, name, failing)

    fail_once("apply")
    fail_once("delete_many")
    for _ in range(5):
        with suppress(timetier.OutcomeUnknown):
            ledger.transfer(sender, receiver, Decimal(30), payment_id="rent")
            ledger.empty_outbox(sender)
    assert len(failed) == 4, "the debit, the copy, the credit and the removal"
    assert (history(ledger, sender)[-1].balance, ledger.balance(receiver)) == (70, 30)
    assert not ledger.accounts.count(sender, since=1, before=2)


def test_a_payment_id_gets_one_answer(recipe, ledger):
    opened(ledger, ann=10, ben=10, cy=0)
    first = ledger.book("ann", Decimal("0.5"), payment_id="tip")
    assert ledger.book("ann", Decimal("0.50"), payment_id="tip") == ledger.find("ann", "tip") == first
    with pytest.raises(ValueError, match="another payment"):
        ledger.book("ann", Decimal(1), payment_id="tip")
    for deposit in ("first", "second"):  # the second attempt would be covered
        with pytest.raises(recipe.Overdrawn):
            ledger.book("ann", Decimal(-50), payment_id="sofa")
        ledger.book("ann", Decimal(50), payment_id=deposit)
    for amount in (0.5, Decimal("0.001"), Decimal("NaN"), Decimal(-1), Decimal("1e30")):
        with pytest.raises(ValueError, match=r"whole cents|positive"):
            ledger.transfer("ann", "ben", amount, payment_id="wrong")
    with pytest.raises(KeyError):
        ledger.transfer("ann", "nobody", Decimal(1), payment_id="lost")
    for sender in ("ann", "ben"):  # two senders may choose the same id
        ledger.transfer(sender, "cy", Decimal(1), payment_id="gift")
        ledger.empty_outbox(sender)
    assert (ledger.balance("cy"), ledger.find("ann", "tip"), ledger.find("ann", "sofa")) == (2, first, None)


@pytest.mark.full
def test_the_page_gives_what_it_says(recipe):
    run_examples(examples(page=ROOT / "docs" / "guide" / "ledger.md"))


@pytest.mark.full
def test_statements_add_up_at_midnight_and_when_a_clock_is_behind(recipe, ledger, monkeypatch):
    ledger.open("dora")
    february = datetime(YEAR, 2, 1, tzinfo=UTC)
    times = [february - timedelta(microseconds=1), *[february] * 10, february - timedelta(days=3)]
    for number, at in enumerate([*times, february.replace(month=4)]):
        monkeypatch.setattr(recipe, "now", lambda at=at: at)
        ledger.book("dora", Decimal("0.10"), payment_id=str(number))
    months = [ledger.statement("dora", YEAR, month) for month in range(1, 6)]
    assert [(len(one.entries), one.closing * 10) for one in months] == [(1, 1), (11, 12), (0, 12), (1, 13), (0, 13)]
    assert [one.opening for one in months] == [0, *(one.closing for one in months[:-1])]
    assert [entry for one in months for entry in one.entries] == history(ledger, "dora")


@pytest.mark.full
def test_a_dormant_account_keeps_its_balance_and_its_receipts(recipe, run):
    with local(recipe) as store:
        ledger = recipe.Ledger(store)
        rows = [["eve", str(year), f"{year}-01-01 00:00:00+00", "50"] for year in (2001, YEAR)]
        ledger.import_rows(rows)
        ledger.import_rows(rows)
        assert ledger.entries.count("eve") == 1
        run(store, "tables", "set", "entries", "--retention", "1y", "--yes")
        store.sink(before=datetime.now(UTC).isoformat())
        assert (ledger.entries.count("eve"), ledger.find("eve", str(YEAR))) == (0, None)
        assert ledger.statement("eve", YEAR + 2, 1) == (100, [], 100)
        with pytest.raises(ValueError, match="older than the retention"):
            ledger.statement("eve", YEAR, 1)
        with pytest.raises(ValueError, match="another payment"):
            ledger.book("eve", Decimal(50), payment_id="2001")
        assert ledger.book("eve", Decimal(-100), payment_id="all").balance == 0


@pytest.mark.full
def test_an_old_worker_drops_no_new_field(recipe, store, ledger):
    opened(ledger, fay=1)
    (item,) = ledger.accounts.iterate("fay", since=recipe.OUTBOX, before=recipe.BALANCE)
    raw = store.table("accounts", values="json")
    raw.put("fay", item, msgspec.to_builtins(item.value) | {"currency": "USD"})
    with pytest.raises(timetier.BadValue):
        ledger.empty_outbox("fay")
    assert raw.get("fay", item).value["currency"] == "USD"
    raw.delete_timeline("fay")


@pytest.mark.full
@pytest.mark.skipif(servers.postgres_programs() is None, reason="PostgreSQL is not installed")
def test_the_command_of_the_page_brings_the_books_from_postgresql(ledger, tmp_path):
    server = servers.Postgres(settings={"shared_buffers": "16MB", "timezone": "Asia/Kolkata"})
    with TemporaryDirectory() as parent, ExitStack() as stack:  # the server's user can't reach `tmp_path`
        (folder := Path(parent, "server")).mkdir()
        stack.callback(server.stop)
        server.start(folder)
        variables = {f"PG{name.upper()}": str(value) for name, value in server.client.items()}
        variables["PATH"] = f"{servers.postgres_programs()}{os.pathsep}{os.environ['PATH']}"
        fill = f"""psql -qc "create table entries as select id, 1 + id % 2 as account, 'p-' || id as payment_id,
            timestamptz '{YEAR}-01-01 00:00:00.25Z' + id / 7 * interval '1 hour' as booked_at,
            123456789012.01::numeric(20, 2) as amount from generate_series(1, 2400) as id"
        """
        lines = fill + guide_blocks("ledger.md", "Move from PostgreSQL", "sh")[0]
        subprocess.run(["sh", "-ec", lines], cwd=tmp_path, env=os.environ | variables, check=True)
    with (tmp_path / "entries.csv").open() as file:
        ledger.import_rows(csv.reader(file))
    assert [entry.payment_id for entry in history(ledger, "1")] == [f"p-{number}" for number in range(2, 2401, 2)]
    assert ledger.balance("2") == 1200 * Decimal("123456789012.01")
    assert ledger.find("2", "p-1").time == datetime(YEAR, 1, 1, 0, 0, 0, 250_000, UTC)


# A worker that kills itself after some writes.
_WORKER = """
import itertools, os, signal, sys
import timetier
from ledger import Ledger

apply, writes = timetier.Table.apply, itertools.count(1)

def apply_and_die(*arguments, **named):
    result = apply(*arguments, **named)
    if next(writes) == int(sys.argv[2]):
        os.kill(os.getpid(), signal.SIGKILL)
    return result

timetier.Table.apply = apply_and_die
Ledger(timetier.local(sys.argv[1])).run_worker(takeover_s=2)
"""


@pytest.mark.full
def test_the_sum_of_money_holds_through_killed_workers_and_a_backup_under_load(recipe, run, tmp_path):
    accounts, sent, is_over = [f"a{number}" for number in range(8)], [], False

    def send(first):
        for number in itertools.count(first, 2):
            if is_over:
                return
            transfer = (accounts[number % 8], accounts[(number * 3 + number // 8) % 8], Decimal(number % 61 + 1))
            sent.append((transfer, f"t{number}"))
            with suppress(recipe.Overdrawn):
                ledger.transfer(*transfer, payment_id=f"t{number}")
            time.sleep(0.05)

    def kill_workers():
        for writes in itertools.cycle([10, 21, 32]):
            if is_over:
                return
            command = [sys.executable, "-c", _WORKER, str(tmp_path / "data"), str(writes)]
            assert subprocess.run(command, cwd=ROOT / "examples", timeout=TIMEOUT_S, check=False).returncode == -9
            killed.append(writes)

    def check(ledger):
        ledger.run_worker(drain=True, takeover_s=2, timeout_s=TIMEOUT_S)
        assert sum(history(ledger, account)[-1].balance for account in accounts) == 8_000

    killed: list[int] = []
    with local(recipe, tmp_path / "data") as store, ThreadPoolExecutor(3) as threads:
        ledger = recipe.Ledger(store)
        opened(ledger, **dict.fromkeys(accounts, 1_000))
        load = [threads.submit(send, 0), threads.submit(send, 1), killing := threads.submit(kill_workers)]
        try:
            while len(killed) < 2 and not killing.done():
                time.sleep(0.1)
            before = len(sent)
            run(store, "backup", tmp_path / "backups")
            assert len(sent) > before, "transfers went on during the backup"
        finally:
            is_over = True
        for one in load:
            one.result()
        check(ledger)

    with local(recipe, tmp_path / "restored") as store:
        run(store, "restore", tmp_path / "backups", "--replace")
        ledger = recipe.Ledger(store)
        assert sum(map(ledger.balance, accounts)) < 8_000, "some transfers were in transit"
        check(ledger)
        for transfer, payment_id in sent[before - 20 :]:  # those around the backup are sent again
            with suppress(recipe.Overdrawn):
                ledger.transfer(*transfer, payment_id=payment_id)
        check(ledger)
