"""``kv lock`` with terminals and signals. The lease itself is tested in ``tests/processes/locks.rs``."""

import contextlib
import fcntl
import os
import pty
import resource
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from harness import KV, until
from support import Cluster

# It logs each signal, and ends at the end of its input.
LOGGER = """
import signal, sys
log = open(sys.argv[1], "w", buffering=1)
for name in "INT", "TERM", "HUP", "USR1", "USR2", "WINCH", "XCPU":
    signal.signal(getattr(signal, "SIG" + name), lambda number, _: print(signal.Signals(number).name, file=log))
print("ready", file=log)
sys.stdin.read()
"""


@pytest.fixture(scope="module")
def site():
    with Cluster() as site:
        site.cluster(1).kv("bucket", "create", "locks", "--rule", "consensus")
        yield site


def start(site, *words, **options):
    # The background jobs of a script ignore SIGINT, and nohup ignores SIGHUP. Children inherit that unless there is a handler.
    previous = {number: signal.signal(number, signal.default_int_handler) for number in (signal.SIGINT, signal.SIGHUP)}
    try:
        return subprocess.Popen(list(map(str, words)), cwd=site.dir, env=site.environment, **options)
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


def lines(site, name, count):
    """The lines of a file, once it has that many."""
    file = site.dir / name
    until(lambda: file.exists() and file.read_text().count("\n") >= count)
    return file.read_text().splitlines()


def state(pid):
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")")[1].split()[0]
    return "Z"


@contextlib.contextmanager
def terminal(site, script):
    """Runs a script on a terminal, and yields the shell and a function that types."""
    keyboard, screen = pty.openpty()
    shell = start(site, "setsid", "--ctty", "bash", "-c", script, KV, stdin=screen, stdout=screen, stderr=screen)
    try:
        yield shell, lambda keys: os.write(keyboard, keys)
    finally:
        os.close(keyboard)
        os.close(screen)


@pytest.mark.parametrize("outer", [(), (KV, "lock", "outer", "--")], ids=["alone", "nested"])
def test_each_signal_arrives_once_as_it_was_sent(site, outer):
    (site.dir / "signals").unlink(missing_ok=True)
    words = *outer, KV, "lock", "signals", "--", sys.executable, "-c", LOGGER, "signals"
    holder, expected = start(site, *words, stdin=subprocess.PIPE, process_group=0), ["ready"]
    for send, number in [
        (os.kill, signal.SIGUSR1),
        (os.killpg, signal.SIGINT),
        (os.kill, signal.SIGHUP),
        (os.killpg, signal.SIGTERM),
        (os.kill, signal.SIGUSR2),
        (os.kill, signal.SIGWINCH),
        (os.kill, signal.SIGXCPU),
    ]:
        assert lines(site, "signals", len(expected)) == expected
        send(holder.pid, number)
        expected.append(number.name)
    assert lines(site, "signals", len(expected)) == expected
    holder.stdin.close()
    assert holder.wait() == 0


def test_a_command_can_ask_and_ctrl_c_ends_the_calling_script(site):
    script = """ "$0" lock ask -- sh -c 'read answer; echo $answer >answer; exec sleep 900'; echo >next """
    with terminal(site, script) as (shell, type_keys):
        type_keys(b"yes\n")
        assert lines(site, "answer", 1) == ["yes"]
        type_keys(b"\x03")
        assert shell.wait() == -signal.SIGINT
    assert not (site.dir / "next").exists()
    site.kv("lock", "ask", "--no-wait", "--", "true")


def test_a_stopped_job_keeps_its_lock(site):
    def revision():
        return site.doc("get", "stopped", "-b", "locks")["revision"]

    words = KV, "lock", "stopped", "--ttl", "8s", "--", "sh", "-c", "echo $$ >stopped; read line; exit 42"
    holder = start(site, *words, stdin=subprocess.PIPE, process_group=0)
    [command] = lines(site, "stopped", 1)
    os.killpg(holder.pid, signal.SIGTSTP)
    until(lambda: state(command) == state(holder.pid) == "T")
    before = revision()
    until(lambda: revision() > before)
    os.killpg(holder.pid, signal.SIGCONT)
    holder.stdin.close()
    assert holder.wait() == 42


@pytest.mark.parametrize("end", ["lease", "caller", "group", "guard"])
def test_no_process_of_the_command_outlives_the_lock(site, end):
    script = (
        f"echo $PPID >>{end}; (setsid sleep 900 & echo $! >>{end}); timeout 900 sh -c 'echo $$ >>{end}; exec sleep 900'"
    )
    holder = start(site, KV, "lock", end, "--ttl", "8s", "--", "sh", "-c", script, process_group=0)
    guard, *processes = lines(site, end, 3)
    match end:
        case "lease":
            site.kv("put", end, "other", "-b", "locks")
        case "caller":
            holder.kill()
        case "group":
            os.killpg(holder.pid, signal.SIGKILL)
        case "guard":
            os.kill(int(guard), signal.SIGKILL)
    assert holder.wait() == (9 if end == "lease" else -signal.SIGKILL)
    until(lambda: {state(pid) for pid in processes} == {"Z"})


def test_the_children_of_a_script_may_clean_up_and_a_daemon_stays(site):
    child = 'trap "sleep 0.3; echo saved >>cleanup; exit" TERM; echo ready >cleanup; while :; do sleep 0.1; done'
    holder = start(site, KV, "lock", "cleanup", "--", "sh", "-c", 'sh -c "$0"; echo ended', child)
    lines(site, "cleanup", 1)
    holder.terminate()
    assert (holder.wait(), lines(site, "cleanup", 1)) == (128 + signal.SIGTERM, ["ready", "saved"])

    script = (
        "setsid sh -c 'echo $$ >daemon; exec sleep 900' & until [ -s daemon ]; do :; done; sleep 900 & echo $! >job"
    )
    assert start(site, KV, "lock", "daemon", "--", "sh", "-c", script).wait() == 0
    assert state(lines(site, "job", 1)[0]) == "Z"
    daemon = int(lines(site, "daemon", 1)[0])
    assert state(daemon) != "Z"
    os.kill(daemon, signal.SIGKILL)


def test_a_signal_to_the_group_is_not_repeated_by_a_late_caller(site):
    words = KV, "lock", "late", "--", sys.executable, "-c", LOGGER, "late"
    holder = start(site, *words, stdin=subprocess.PIPE, process_group=0)
    lines(site, "late", 1)
    holder.send_signal(signal.SIGSTOP)
    os.killpg(holder.pid, signal.SIGINT)
    lines(site, "late", 2)
    for number in signal.SIGHUP, signal.SIGUSR2, signal.SIGCONT:
        holder.send_signal(number)
    assert sorted(lines(site, "late", 4)) == ["SIGHUP", "SIGINT", "SIGUSR2", "ready"]
    holder.stdin.close()
    assert holder.wait() == 0


# Its first thread ends, so the process looks like a zombie.
HEADLESS = """
import ctypes, os, threading, time
threading.Thread(target=time.sleep, args=[900]).start()
print(os.getpid(), file=open("headless", "w"), flush=True)
ctypes.CDLL(None).pthread_exit(None)
"""


def test_a_process_whose_first_thread_has_ended_is_stopped(site):
    script = '"$0" -c "$1" & wait'
    holder = start(site, KV, "lock", "headless", "--ttl", "4s", "--", "sh", "-c", script, sys.executable, HEADLESS)
    job = int(lines(site, "headless", 1)[0])
    until(lambda: state(job) == "Z")
    site.kv("delete", "headless", "-b", "locks")
    assert holder.wait() == 9
    until(lambda: len(list(Path(f"/proc/{job}/task").glob("*"))) <= 1)


def test_a_lock_works_in_a_process_group_from_outside_the_pid_namespace(site):
    """The group and the session have the id 0 there. So do those of some virtual machines' first process."""
    unshare = "unshare", "--user", "--map-root-user", "--pid", "--fork"
    if subprocess.run([*unshare, "--mount-proc", "true"], check=False).returncode != 0:
        pytest.skip("this user may not create a PID namespace")
    script = """ "$0" lock outside -- sh -c 'sleep 900 & echo $! >outside; exit 42'
        test $? = 42 && ! kill -0 $(cat outside) """
    assert start(site, *unshare, "--mount-proc", "sh", "-c", script, KV).wait() == 0
    assert start(site, *unshare, KV, "lock", "outside", "--", "true").wait() == 2


def test_sigterm_reaches_a_step_in_a_session_of_its_own(site):
    """``su`` starts its job like this."""
    script = "setsid --wait sh -c 'echo $$ >session; exec sleep 900'; echo ended"
    holder = start(site, KV, "lock", "session", "--", "sh", "-c", script)
    [step] = lines(site, "session", 1)
    holder.terminate()
    assert (holder.wait(), state(step)) == (128 + signal.SIGTERM, "Z")


def test_an_ignored_signal_stays_ignored(site):
    script = """ trap '' TERM; "$0" lock ignored -- sh -c 'kill $$; exit 42' """
    assert start(site, "sh", "-c", script, KV).wait() == 42


def test_a_script_that_keeps_starting_itself_ends_with_the_lock(site):
    """Each of its processes ends sooner than a scan of the machine's many processes."""
    worker = site.dir / "worker"
    worker.write_text("#!/bin/sh\n./worker &\n")
    worker.chmod(0o755)
    idle = [subprocess.Popen(["sleep", "900"]) for _ in range(1000)]
    try:
        holder = start(site, KV, "lock", "chain", "--", "./worker", stderr=subprocess.PIPE)
        # The workers inherit the pipe, so it ends only when they do.
        assert b"background processes were stopped" in holder.stderr.read()
        assert holder.wait() == 0
    finally:
        worker.unlink()
        for process in idle:
            process.kill()
            process.wait()


def is_held(site, name):
    return site.run(KV, "lock", name, "--no-wait", "--", "true", exits=None).returncode == 4


@pytest.mark.skipif(os.getuid() != 0, reason="only root can act as another user")
@pytest.mark.parametrize("end", ["killed", "blocked"])
def test_the_lock_stays_held_for_a_process_that_cannot_be_killed(site, end):
    """Root without the right to kill stands in for a user whose command calls sudo."""

    def revision():
        return site.doc("get", end, "-b", "locks")["revision"]

    job = f"setpriv --reuid 65534 sh -c 'echo $$; exec sleep 900' >{end} &"
    # The second script fills the pipe to which kv then writes its warning.
    last = "wait" if end == "killed" else f"until [ -s {end} ]; do :; done; timeout 1 cat /dev/zero >&2"
    words = "setpriv", "--bounding-set", "-kill", KV, "lock", end, "--ttl", "8s", "--", "sh", "-c", f"{job} {last}"
    holder = start(site, *words, stderr=subprocess.PIPE)
    survivor = int(lines(site, end, 1)[0])
    try:
        if end == "killed":
            holder.kill()
        # These renewals outlast the attempts to end the process.
        for _ in range(2 if end == "killed" else 8):
            before = revision()
            until(lambda before=before: revision() > before)
        assert is_held(site, end)
    finally:
        os.kill(survivor, signal.SIGKILL)
    holder.communicate()
    until(lambda: not is_held(site, end))


def test_a_stopped_job_ends_with_its_shell(site):
    script = """set -m; "$0" lock orphan -- sh -c 'echo $$ >orphan; exec sleep 900'; read line"""
    with terminal(site, script) as (shell, type_keys):
        [command] = lines(site, "orphan", 1)
        type_keys(b"\x1a")
        until(lambda: state(command) == "T")
        # The guard has noticed the stop once it has renewed the lease.
        before = site.doc("get", "orphan", "-b", "locks")["revision"]
        until(lambda: site.doc("get", "orphan", "-b", "locks")["revision"] > before)
        shell.kill()
        shell.wait()
    site.kv("lock", "orphan", "--wait", "60s", "--", "true")


def test_ctrl_z_has_no_effect_without_a_shell(site):
    script = """exec "$0" lock leader -- sh -c 'echo >leader; read line; exit 42' """
    with terminal(site, script) as (holder, type_keys):
        lines(site, "leader", 1)
        type_keys(b"\x1aline\n")
        assert holder.wait(60) == 42


@pytest.mark.skipif(os.getuid() != 0, reason="it needs a user without other processes")
def test_a_job_at_its_limit_of_processes_is_still_stopped(site):
    job = """
import os, time
try:
    while child := os.fork():
        print(child, end=" ", flush=True)
except OSError:
    print(flush=True)
time.sleep(900)
"""
    # The other user may still read all files.
    user = "setpriv", "--reuid=54321", "--inh-caps=+dac_override", "--ambient-caps=+dac_override"
    words = "prlimit", "--nproc=40", *user, KV, "lock", "limit", "--", sys.executable, "-c", job
    with start(site, *words, stdout=subprocess.PIPE) as holder:
        workers = holder.stdout.readline().decode().split()
        holder.terminate()
        assert holder.wait() == 128 + signal.SIGTERM
    assert {state(pid) for pid in workers} == {"Z"}


def test_a_reload_signal_spares_the_workers_of_a_server(site):
    script = '"$0" -c "$1" worker <&0 & exec "$0" -c "$1" server'
    words = KV, "lock", "reload", "--", "bash", "-c", script, sys.executable, LOGGER
    holder = start(site, *words, stdin=subprocess.PIPE, process_group=0)
    assert lines(site, "worker", 1) == lines(site, "server", 1) == ["ready"]
    holder.send_signal(signal.SIGHUP)
    assert lines(site, "server", 2) == ["ready", "SIGHUP"]
    holder.terminate()
    assert lines(site, "worker", 2) == ["ready", "SIGTERM"]
    holder.communicate()


def test_a_closed_terminal_ends_the_children_of_a_script(site):
    script = """exec "$0" lock hang-up -- sh -c 'trap exit HUP; sh -c "echo > begun; exec sleep 1000"'"""
    with terminal(site, script) as (holder, _):
        lines(site, "begun", 1)
    until(lambda: holder.poll() is not None)


def test_the_job_ends_with_its_lock_although_the_guard_can_open_no_file(site):
    script = "sleep 900 & echo $PPID; wait"
    holder = start(site, KV, "lock", "no-files", "--ttl", "8s", "--", "sh", "-c", script, stdout=subprocess.PIPE)
    resource.prlimit(int(holder.stdout.readline()), resource.RLIMIT_NOFILE, (3, 3))
    site.kv("delete", "no-files", "-b", "locks")
    # The job's processes inherit the pipe, so it ends only when they do.
    assert holder.stdout.read() == b""
    assert holder.wait() != 0


def test_the_guard_starts_although_an_upgrade_has_removed_the_program(site):
    script = 'cp "$0" old-kv && exec 3<old-kv && rm old-kv && /proc/self/fd/3 lock upgraded -- echo ran'
    assert site.run("bash", "-c", script, KV).stdout == b"ran\n"


def test_the_guard_starts_if_kv_runs_through_the_dynamic_loader(site):
    loader = next(word for word in site.run("ldd", KV).stdout.decode().split() if "/ld-" in word)
    assert site.run(loader, KV, "lock", "loaded", "--", "echo", "", "ran", "").stdout == b" ran \n"


def test_the_job_ends_if_the_guard_is_killed_while_kv_is_suspended(site):
    script = "sleep 900 & echo $PPID $!; wait"
    holder = start(site, KV, "lock", "unguarded", "--", "sh", "-c", script, stdout=subprocess.PIPE)
    guard, worker = map(int, holder.stdout.readline().split())
    holder.send_signal(signal.SIGSTOP)
    until(lambda: state(holder.pid) == "T")
    os.kill(guard, signal.SIGKILL)
    until(lambda: state(worker) == "Z")
    assert holder.wait() == -signal.SIGKILL


@pytest.mark.skipif(not shutil.which("strace"), reason="strace delays the scans")
def test_a_worker_gets_sigterm_although_a_scan_takes_longer_than_the_grace_period():
    slowly = "strace -f --seccomp-bpf -o /dev/null -P /proc -e trace=openat -e inject=openat:delay_enter=2s"
    script = "(trap 'echo ended; exit' TERM; echo began; sleep 900 & wait); true"
    with Cluster() as site:
        site.cluster(1).kv("bucket", "create", "locks", "--rule", "consensus")
        words = *slowly.split(), KV, "lock", "slow", "--ttl", "12s", "--", "bash", "-c", script
        holder = start(site, *words, stdout=subprocess.PIPE)
        assert holder.stdout.readline() == b"began\n"
        site.ready["process"].terminate()
        assert holder.stdout.read() == b"ended\n"
        assert holder.wait() == 9


def test_the_lease_is_renewed_and_signals_count_while_the_program_loads(site):
    program = site.dir / "slow-program"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    revisions = set()

    def has_renewed():
        revisions.add(site.doc("get", "loading", "-b", "locks", exits=None).get("revision"))
        return len(revisions - {None, 0}) > 1

    # A file lease holds up `exec`, as a slow network file system does. The kernel asks its owner with SIGIO to give it up.
    previous = signal.signal(signal.SIGIO, lambda *_: None)
    try:
        with program.open() as file:
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            lock = start(site, KV, "lock", "loading", "--", program)
            until(has_renewed)
            lock.terminate()
            assert lock.wait(30) in (-signal.SIGTERM, 128 + signal.SIGTERM)
    finally:
        signal.signal(signal.SIGIO, previous)
    site.kv("lock", "loading", "--no-wait", "--", "true")


def test_a_signal_to_the_group_reaches_a_command_that_was_still_loading(site):
    program = site.dir / "loading-program"
    program.write_text("#!/bin/sh\nexec sleep 600\n")
    program.chmod(0o755)
    is_loading = []
    previous = signal.signal(signal.SIGIO, lambda *_: is_loading.append(True))
    try:
        with program.open() as file:
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            lock = start(site, KV, "lock", "starting", "--", program, start_new_session=True)
            until(lambda: is_loading)
            os.killpg(lock.pid, signal.SIGTERM)
            time.sleep(0.2)
    finally:
        signal.signal(signal.SIGIO, previous)
    assert lock.wait(120) != 0


def test_a_signal_at_any_moment_of_the_start_leaves_no_lock_behind_silently(site):
    for number in range(60):
        name = f"brief{number}"
        words = KV, "lock", name, "--ttl", "1h", "--", "sleep", "600"
        lock = start(site, *words, start_new_session=True, stderr=subprocess.PIPE)
        time.sleep(number / 1_500)
        os.killpg(lock.pid, signal.SIGTERM)
        _, warning = lock.communicate(timeout=120)
        assert warning or not is_held(site, name)


def test_a_signal_to_the_group_arrives_once_just_after_the_start(site):
    script = "trap 'echo signal' TERM; echo began; sleep 0.3 & wait; sleep 0.3 & wait"
    for _ in range(15):
        lock = start(
            site, KV, "lock", "early", "--", "sh", "-c", script, start_new_session=True, stdout=subprocess.PIPE
        )
        assert lock.stdout.readline() == b"began\n"
        os.killpg(lock.pid, signal.SIGTERM)
        assert lock.communicate(timeout=120)[0] == b"signal\n"


@pytest.mark.skipif(os.getuid() != 0, reason="only root can mount /proc")
def test_a_daemon_stays_although_proc_hides_it(site):
    """Root without the right to trace, and outside its group, stands in for an ordinary user."""
    hiding = "unshare", "--mount", "sh", "-c", 'mount -t proc -o hidepid=2 none /proc && exec "$@"', "-"
    if site.run(*hiding, "true", exits=None).returncode != 0:
        pytest.skip("this machine allows no mount namespace")
    user = "setpriv", "--regid", 65534, "--clear-groups", "--bounding-set", "-sys_ptrace"
    script = "setsid setpriv --reuid 65534 sleep 900 >/dev/null 2>&1 & echo $!; sleep 1"
    daemon = int(site.run(*hiding, *user, KV, "lock", "hidden", "--", "sh", "-c", script).stdout)
    assert state(daemon) != "Z"
    os.kill(daemon, signal.SIGKILL)


def test_a_wait_of_zero_does_not_wait(site):
    site.kv("lock", "zero", "--wait", "0s", "--", KV, "lock", "zero", "--wait", "0s", "--", "true", exits=4)


def test_a_release_that_is_answered_after_the_expiry_keeps_the_exit_code():
    with Cluster() as site:
        site.cluster(1).kv("bucket", "create", "locks", "--rule", "consensus")
        node = site.impair_only_node()
        # The release is sent after 60 % of the lease's time, and waits for 50 %.
        script = f"kill -STOP {node.pid}; sleep 4.8; exit 3"
        lock = start(site, KV, "lock", "late", "--ttl", "8s", "--", "sh", "-c", script)
        until(lambda: state(node.pid) == "T")
        time.sleep(8.1)
        node.send_signal(signal.SIGCONT)
        assert lock.wait() == 3


def test_a_waiting_lock_notices_that_its_bucket_has_got_versioning(site):
    site.kv("bucket", "create", "later", "--rule", "consensus")
    site.kv("put", "job", "another holder", "-b", "later")
    waiting = start(site, KV, "lock", "job", "-b", "later", "--", "touch", "ran-later", stderr=subprocess.PIPE)
    with waiting:
        assert b"waiting" in waiting.stderr.readline()
        site.kv("bucket", "set", "later", "--versioning", "enabled")
        site.kv("delete", "job", "-b", "later")
        assert b"has versioning" in waiting.stderr.read()
    assert (waiting.returncode, (site.dir / "ran-later").exists()) == (2, False)
    site.kv("get", "job", "-b", "later", exits=1)
