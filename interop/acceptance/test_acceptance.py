import glob
import os
import re
import shlex
import unittest

from acceptance import commands, judge
from acceptance.pages import ROOT, Block, PageError, block, blocks
from acceptance.shell import CommandFailed, Shell
from processes import GaveUp


class PagesTest(unittest.TestCase):
    def test_the_manual_has_the_commands_of_the_week(self):
        self.assertIn("--l1-size-gb 0.0625", commands.START_SERVER["mp-1"])
        self.assertNotIn("mp-3", commands.REMOVE_SERVER)

    def test_the_manual_shows_the_command_of_the_example_unit(self):
        with open(os.path.join(ROOT, "deploy", "lmcache.service"), encoding="utf-8") as file:
            command = re.search(r"^ExecStart=/opt/lmcache/bin/(.*?[^\\])$", file.read(), re.M | re.S)[1]
        shown = block("mp/servers.md", "Starting the MP server", "lmcache server").adapted({"$(hostname)": "%H", "$NODE_IP": "${NODE_IP}"})
        self.assertEqual(shlex.split(shown), shlex.split(command))
        self.assertIn("--l1-size-gb 60 ", command)

    def test_no_page_calls_a_shell_function_of_another_page(self):
        pages = glob.glob("**/*.md", root_dir=os.path.join(ROOT, "docs"), recursive=True)
        scripts = {page: "".join(b.commands for b in blocks(page)) for page in pages}
        defined = {page: set(re.findall(r"^(\w+)\(\) \{", script, re.M)) for page, script in scripts.items()}
        functions = set().union(*defined.values())
        self.assertIn("copy_files", functions)
        for page, script in scripts.items():
            called = set(re.findall(r"(?:^|&&|;|\bdo) *(\w+)\s", script, re.M))
            self.assertEqual((called & functions) - defined[page], set(), page)

    def test_an_adaptation_that_no_longer_applies_is_an_error(self):
        with self.assertRaises(PageError):
            Block("heading", "kvctrld status").adapted({"5GiB": "1MiB"})

    def test_each_line_of_a_sample_needs_its_own_match(self):
        block = Block("heading", "", "n1  leader  …  ok\nmp-…  [1] (limit)\nmp-…  [1] (limit)\n")
        self.assertTrue(block.is_shown_by("n1 follower 10.0.0.1 ok\nmp-0 [1] (limit)\nmp-1 [1] (limit)"))
        self.assertFalse(block.is_shown_by("n1 follower 10.0.0.1 ok\nmp-0 [1] (limit)"))
        self.assertFalse(block.is_shown_by("n1 follower 10.0.0.1 down\nmp-0 [1] (limit)\nmp-1 [1] (limit)"))


class ShellTest(unittest.TestCase):
    def setUp(self):
        self.shell = Shell(["bash"])
        self.addCleanup(self.shell.close)

    def test_keeps_variables_and_functions(self):
        self.shell.run("name=n1; greet() { echo hello $name; }")
        self.assertEqual(self.shell.run("greet"), "hello n1\n")

    def test_stops_at_the_first_failure_and_stays_usable(self):
        for failing in ("false\nreached=1", "f() { false; reached=1; }; f\nreached=1", "for i in 1 2; do (exit 3); reached=1; done"):
            with self.assertRaises(CommandFailed):
                self.shell.run(failing)
            self.assertEqual(self.shell.run("until true; do :; done; false || echo -$reached-"), "--\n")

    def test_gives_up_on_a_command_that_does_not_end(self):
        with self.assertRaises(GaveUp):
            self.shell.run("sleep 600", seconds=0.1)


class JudgeTest(unittest.TestCase):
    def test_only_the_listed_signals_are_expected(self):
        signals = ["problem vanished", "stalled lookup on mp-1", "alert KvctrlProblem"]
        self.assertEqual(judge.unexpected(signals, ["problem vanished", "stalled lookup *"]), ["alert KvctrlProblem"])


if __name__ == "__main__":
    unittest.main()
