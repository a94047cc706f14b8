"""What a launcher sends so that the controller can tell it from another job's."""

import unittest

from flodl_tw.agent.settings import AgentSettings
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.wire.negotiation import encode_options
from flodl_tw.launch.agent_settings import identify_job

SETTINGS = AgentSettings(("head", 1), "a", ("true",))


def identify(*script, **environ):
    return identify_job(OptionReader({}, environ), SETTINGS, script)


class IdentityTests(unittest.TestCase):
    def test_directory_of_the_program_does_not_count(self):
        self.assertEqual(identify("/a/train.py", "-x").join_options, identify("b/train.py", "-x").join_options)

    def test_name_and_each_argument_count(self):
        scripts = ("a.py",), ("b.py",), ("a.py", ""), ("a.py", "1", "2"), ("a.py", "1 2"), ("a.py", "\udcff")
        self.assertEqual(len({identify(*script).join_options.command_digest for script in scripts}), len(scripts))

    def test_arguments_are_not_sent_and_the_digest_is_in_no_repr(self):
        settings = identify("train.py", "--key", "hunter2")
        self.assertNotIn(b"hunter2", encode_options(settings.join_options))
        self.assertNotIn(settings.command_digest, f"{settings!r} {settings.join_options!r}")

    def test_task_sends_its_slurm_step(self):
        environ = {"SLURM_STEP_NODELIST": "a,b", "SLURM_JOB_ID": "51", "SLURM_STEP_ID": "2"}
        self.assertEqual(identify("train.py", **environ).join_options.slurm_step, "51.2")
        self.assertEqual(identify("train.py").join_options.slurm_step, "")
