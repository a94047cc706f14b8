"""The write errors that make a command's stdout incomplete."""

import errno
import os
import tempfile
from unittest import TestCase
from unittest.mock import Mock, patch

from flodl_tw.agent.output_recovery import amend_status, report_lost_stdout
from flodl_tw.core.wire.lost_stdout import StdoutLost
from flodl_tw.util import output_writer
from flodl_tw.util.output_writer import OutputWriter


class LostStdoutTests(TestCase):
    def setUp(self):
        self.sink = OutputWriter(Mock(), Mock(), Mock())
        self.file = tempfile.TemporaryFile()  # noqa: SIM115
        self.addCleanup(self.file.close)
        self.addCleanup(self.sink.close, 60)
        self.use_as_stdout(self.file.fileno())
        self.link = Mock()

    def use_as_stdout(self, descriptor):
        patcher = patch.object(output_writer, "STDOUT", descriptor)
        patcher.start()
        self.addCleanup(patcher.stop)

    def fail_write(self, descriptor, number):
        with patch.object(output_writer, "os", wraps=os) as system:
            system.write.side_effect = OSError(number, os.strerror(number))
            self.sink.write(descriptor, b"lost\n")
            self.sink.flush(descriptor)

    def test_loss_fails_a_success_even_if_the_disk_recovers(self):
        self.fail_write(self.file.fileno(), errno.EDQUOT)
        self.sink.retry(self.file.fileno())
        self.sink.write(self.file.fileno(), b"kept\n")
        self.sink.flush_stdout_file()
        self.assertEqual(os.pread(self.file.fileno(), 9, 0), b"kept\n")

        log = Mock()
        self.assertEqual([amend_status(status, self.sink, log) for status in (0, 3, 143)], [1, 3, 143])
        log.assert_called_once()
        self.assertIn(os.strerror(errno.EDQUOT), log.call_args.args[0])

    def test_log_file_with_the_only_copy_of_stdout_counts(self):
        self.use_as_stdout(-1)
        self.sink.count_as_stdout(self.file.fileno())
        self.fail_write(self.file.fileno(), errno.ENOSPC)
        self.assertEqual(amend_status(0, self.sink, Mock()), 1)

    def test_other_files_and_readers_that_have_left_do_not_count(self):
        reader, writer = os.pipe()
        self.addCleanup(os.close, reader)
        self.addCleanup(os.close, writer)
        self.use_as_stdout(writer)
        self.fail_write(self.file.fileno(), errno.ENOSPC)
        # A terminal that has closed gives EIO.
        for number in (errno.EPIPE, errno.EIO):
            self.sink.retry(writer)
            self.fail_write(writer, number)
            self.sink.write(writer, b"dropped\n")
        self.assertEqual((amend_status(0, self.sink, Mock()), self.sink.take_stdout_error()), (0, None))

    def test_each_loss_is_reported_once_so_that_a_later_run_is_not_blamed(self):
        self.fail_write(self.file.fileno(), errno.EIO)
        for _ in range(2):
            report_lost_stdout(self.sink, self.link, is_finished=True)
        self.link.send_extension.assert_called_once_with(StdoutLost(os.strerror(errno.EIO)))

        self.sink.write(self.file.fileno(), b"dropped\n")
        report_lost_stdout(self.sink, self.link, is_finished=False)
        self.assertEqual(self.link.send_extension.call_count, 2)
