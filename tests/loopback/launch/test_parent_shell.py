"""The warning about a shell that would not pass a scheduler's signal on."""

import shutil
import subprocess
import sys
import sysconfig

from tests.loopback.agents import BASE, COMMAND_TIMEOUT, AgentTestCase
from tests.support.capabilities import can_run
from tests.support.ports import free_port

LAUNCH = "flodl-tw launch --auto-resume --no-python true"
TASK = "export SLURM_TASK_PID=$$"
RUNNER = '"$PYTHON" -c "import subprocess, sys; sys.exit(subprocess.call(sys.argv[1:]))"'
CONTAINER = ("unshare", "--map-root-user", "--pid", "--kill-child", "--mount-proc")
# As tini does, it starts a child and exits with it.
PARENT = """
import pathlib, subprocess, sys
pathlib.Path("/proc/self/comm").write_text(sys.argv[1])
sys.exit(subprocess.call(sys.argv[2:], start_new_session=True))
"""


class ParentShellTests(AgentTestCase):
    def count_warnings(self, script, shell=("sh",)):
        home = self.create_temp_dir()
        (home / "hosts").write_text("localhost\n")
        (home / "parent.py").write_text(PARENT)
        # A shell may run its last command with exec.
        (home / "job.sh").write_text(f"{script}\nexit $?\n")
        path = f"{sysconfig.get_path('scripts')}:{BASE['PATH']}"
        result = subprocess.run(
            [*shell, "job.sh"],
            cwd=home,
            env=BASE | {"PATH": path, "HOME": str(home), "PYTHON": sys.executable},
            input="",
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT,
            start_new_session=True,
        )
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stderr.count("Put exec before")

    def test_batch_script_gets_one_warning(self):
        for line in (
            LAUNCH,
            f"exec {LAUNCH} | cat",
            f"sh -c '{LAUNCH}; exit $?'",
            f"trap : USR1; {LAUNCH} & wait",
            "FLODL_TW_AUTO_RESUME=1 flodl-tw launch --hostfile hosts --no-python true",
            "flodl-tw run --auto-resume -n 2 --hosts 2 -- true",
            f"flodl-tw join 127.0.0.1:{free_port()} --auto-resume --nproc 1 --connect-timeout 1 -- true || true",
        ):
            self.assertEqual(self.count_warnings(f"{TASK}; {line}"), 1, line)

    def test_other_scripts_get_none(self):
        for script in (
            LAUNCH,
            f"{TASK}; exec {LAUNCH}",
            f"{TASK}; trap : TERM; {LAUNCH}",
            f"{TASK}; SLURM_PROCID=1 {LAUNCH}",
            f"{TASK}; flodl-tw launch --no-python true",
            f'{TASK}; "$PYTHON" parent.py sshd {LAUNCH}',
        ):
            self.assertEqual(self.count_warnings(script), 0, script)

    def test_bash_is_warned_unless_it_is_interactive(self):
        if not shutil.which("bash"):
            self.skipTest("needs bash")
        self.assertEqual(self.count_warnings(f"{TASK}; {LAUNCH}", ["bash"]), 1)
        self.assertEqual(self.count_warnings(f"{TASK}; echo {LAUNCH} | bash --norc -i", ["bash"]), 0)

    def test_shell_outside_the_user_namespace_is_warned(self):
        if not can_run("unshare", "--map-root-user", "true"):
            self.skipTest("cannot create a user namespace")
        container = f"unshare --map-root-user {RUNNER} {LAUNCH}"
        for line, count in ((container, 1), (f"exec {container}", 0), (f"trap : TERM; {container}", 0)):
            self.assertEqual(self.count_warnings(f"{TASK}; {line}"), count, line)

    def test_entrypoint_is_warned_unless_it_has_exec(self):
        if not can_run(*CONTAINER, "true"):
            self.skipTest("cannot create a PID namespace")
        for parent, script, count in (
            ((), LAUNCH, 1),
            ((), f"exec {LAUNCH}", 0),
            ((), f"sh -c '{TASK}; exec {LAUNCH}'", 0),
            ((), f"unset KUBERNETES_SERVICE_HOST; {RUNNER} {LAUNCH}", 0),
            ((), f"KUBERNETES_SERVICE_HOST=127.0.0.1 {RUNNER} {LAUNCH}", 1),
            ((sys.executable, "parent.py", "tini"), LAUNCH, 1),
            ((sys.executable, "parent.py", "tini"), f"exec {LAUNCH}", 0),
            ((sys.executable, "parent.py", "tini-static"), LAUNCH, 1),
            ((sys.executable, "parent.py", "starter"), LAUNCH, 1),
            ((sys.executable, "parent.py", "starter-suid"), LAUNCH, 1),
            ((sys.executable, "parent.py", "systemd"), LAUNCH, 0),
        ):
            self.assertEqual(self.count_warnings(script, (*CONTAINER, *parent, "sh")), count, (parent, script))
