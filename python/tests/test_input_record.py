"""Tests of the boot package's record of inputs, in plain Python processes with a plan that is written here."""

import atexit
import compileall
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from functools import cache
from pathlib import Path

import pytest

BOOT = Path(__file__).resolve().parents[1] / "boot"

HEADER = """
import os, sys
recorder = sys.modules["_muster_startup.inputs"].recorder
"""


@cache
def compiled_boot_package():
    """Return a copy of the boot package in a folder with the name that a keeper gives it."""
    root = tempfile.mkdtemp(prefix="muster-boot-")
    atexit.register(shutil.rmtree, root)
    folder = shutil.copytree(BOOT, Path(root, "site-packages"))
    compileall.compile_dir(folder, quiet=1)
    return folder


class Site:
    """A project, a folder outside it, and the record of one submission."""

    def __init__(self, root):
        self.project = root / "project"
        self.outside = root / "outside"
        self.record = root / "store" / "record"
        self.boot = compiled_boot_package()
        self.snapshot = None
        self.has_checkpoint = False
        for folder in (self.project, self.outside, self.record / "copies"):
            folder.mkdir(parents=True)
        (self.record / "key").write_bytes(bytes(32))

    def write(self, **files):
        for name, text in files.items():
            (self.project / name.replace("_", ".")).write_text(text)

    def run(self, code, rerun=None, kind="run", submission_id="first", is_first=True, **variables):
        inputs = {"folder": str(self.record), "project": str(self.project), "rerun": rerun, "submitted_s": 0}
        plan = {"kind": kind, "is_first": is_first, "submission_id": submission_id, "inputs": inputs}
        plan["exits_folder"] = tempfile.mkdtemp(prefix="muster-boot-", dir=self.record.parent)
        return self._run_with_plan(HEADER + code, plan, variables)

    def run_in_sandbox(self, code):
        folder = self.project.with_name("sandbox")
        (folder / "changes").mkdir(parents=True)
        (folder / "plan.json").write_text(json.dumps({"writable": [str(folder)]}))
        return self._run_with_plan(code, {"kind": "run", "is_first": True, "sandbox_folder": str(folder)}, {})

    def submit_again(self, *entries):
        """Start the record of the next command, which inherits what the job has written."""
        inherited = [entry for kind in ("written", "site", "set_up", "period") for entry in self.entries(kind)]
        inherited.append({"kind": "period", "time_ns": time.time_ns(), "is_training": False})
        for journal in self.record.glob("*.jsonl"):
            journal.unlink()
        (self.record / "inherited.jsonl").write_text("".join(f"{json.dumps(it)}\n" for it in (*inherited, *entries)))
        self.has_checkpoint = True

    def _run_with_plan(self, code, fields, variables):
        plan = dict.fromkeys(("sandbox_folder", "exits_folder", "relaunch_file", "input_file", "answers_file"))
        plan |= {"job": "job", "is_preloading": False, "gpus": None, "rank_gpus": None, "inputs": None}
        plan |= {"snapshot": self.snapshot, "has_checkpoint": self.has_checkpoint, **fields}
        variables |= {"MUSTER_PROGRAM_PLAN": json.dumps(plan), "PYTHONPATH": f"{self.boot}:{self.outside}"}
        command = [sys.executable, "-B", "-c", code]
        result = subprocess.run(command, cwd=self.project, env=os.environ | variables, capture_output=True, text=True)
        assert result.returncode == 0, result.stderr
        return result.stdout + result.stderr

    def entries(self, kind):
        lines = [line for file in self.record.glob("*.jsonl") for line in file.read_text().splitlines()]
        return [entry for entry in map(json.loads, lines) if entry["kind"] == kind]

    def names(self, kind):
        return sorted(entry["name"].replace(str(self.outside), "OUTSIDE") for entry in self.entries(kind))

    def stored_bytes(self):
        return b"".join(path.read_bytes() for path in self.record.rglob("*") if path.is_file())


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def test_record_has_what_the_program_reads_and_nothing_else(site):
    site.write(model_py="", plot_py="", config_json="{}", labels_csv="1", report_txt="")
    (site.outside / "lab.py").write_text("# shared code")
    (site.outside / "token").write_text("hunter2")
    site.run(f"""
import json, pathlib, tempfile, lab, model
open("config.json").read(), pathlib.Path({str(site.outside / "token")!r}).read_text(), open("/proc/self/stat").read()
open("own.txt", "w").close(), open("own.txt").read()
recorder.enter_loop()
if not os.fork():
    open("labels.csv").read(), os._exit(0)
os.wait()
recorder.leave_loop(1)
open("report.txt").read(), open("result.txt", "w").close(), open("temporary", "w").close(), os.remove("temporary")
""")
    phases = {Path(entry["name"]).name: entry["phase"] for entry in site.entries("file")}
    started = dict.fromkeys(("lab.py", "model.py", "config.json", "token"), "start")
    assert phases == started | {"labels.csv": "loop", "report.txt": "after"}
    assert site.entries("outputs")[-1]["names"] == ["result.txt"]
    assert b"# shared code" in site.stored_bytes() and b"hunter2" not in site.stored_bytes()


def test_only_the_variables_of_the_users_own_code_count(site):
    site.run(
        """
import gettext, subprocess
os.environ["A"], os.getenv("B"), "C" in os.environ, os.path.expandvars("$D"), os.environb.get(b"E")
gettext.find("domain"), subprocess.run(["true"], env={**os.environ}), os.environ.copy(), dict(os.environ)
""",
        A="a secret value",
    )
    assert site.names("variable") == ["A", "B", "C", "D", "E"]
    assert b"a secret value" not in site.stored_bytes()
    site.run("[value for name, value in os.environ.items() if name.startswith('LAB_')]")
    assert "*" in site.names("variable")


def test_many_images_are_bounded_and_do_not_crowd_out_the_labels(site):
    for number in range(2010):
        (site.project / f"{number}.png").touch()
    site.write(labels_csv="1")
    for _ in range(2):
        site.run("recorder.enter_loop(); [open(f'{n}.png').close() for n in range(2010)]; open('labels.csv')")
    assert len(site.names("file")) == 2001 and "labels.csv" in site.names("file")
    assert [entry["subject"] for entry in site.entries("limit")] == [".png files after the first 2000"]


def test_restart_reads_the_files_of_the_start_unless_the_job_has_written_them(site):
    code = """
import pathlib, pickle, lab, model
print(lab.A, model.A, open("sft.json").read(), pathlib.Path("state.txt").read_text(), pickle.dumps(open) and "|")
recorder.enter_loop(), recorder.complete_step()
print(open("sft.json").read())
open("state.txt", "w").write("written")
"""
    site.write(model_py="A = 'old'", sft_json="old", state_txt="old")
    (site.outside / "lab.py").write_text("A = 'old'")
    assert site.run(code).split() == ["old", "old", "old", "old", "|", "old"]
    site.write(sft_json="new")
    (site.project / "model.py").unlink()
    (site.outside / "lab.py").write_text("A = 'new'")
    output = site.run(code)
    assert output.split()[:6] == ["old", "old", "old", "written", "|", "new"]
    assert "note: sft.json has changed" in output and "warning" not in output
    assert "reads state.txt as the job wrote it" in output


def test_restart_reads_the_configuration_from_outside_the_project_and_names_another_small_file(site):
    code = f"""
print(open({str(site.outside / "base.yaml")!r}).read(), open({str(site.outside / "penalty")!r}).read())
recorder.enter_loop(), recorder.complete_step()
print(*map(os.path.basename, recorder.edited_inputs))
"""
    for text, expected in (("old", ["old", "old"]), ("new", ["old", "new", "penalty"])):
        (site.outside / "base.yaml").write_text(text)
        (site.outside / "penalty").write_text(text)
        assert site.run(code).partition("note:")[0].split() == expected


def test_pinned_module_keeps_its_path_and_lines_until_the_job_writes_it(site):
    code = """
import importlib, inspect, reward
print(reward.scale.__code__.co_filename, inspect.getsource(reward.scale).split()[-1], reward.scale())
recorder.enter_loop(), recorder.complete_step()
"""
    site.write(reward_py="def scale(): return 1")
    expected = site.run(code)
    site.write(reward_py="# edited\ndef scale(): return 2")
    rewrite = "open('reward.py', 'w').write('SCALE = 3'); print(importlib.reload(reward).SCALE)"
    assert site.run(code + rewrite) == expected + "3\n"


def test_queued_script_reads_the_submitted_configuration_unless_its_own_command_has_changed_it(site, tmp_path):
    (tmp_path / "snapshot" / "files").mkdir(parents=True)
    for name in ("a.json", "b.json"):
        (tmp_path / "snapshot" / "files" / name).write_text("submitted")
    root = str(tmp_path / "snapshot")
    site.snapshot = {
        "root": root,
        "folder": str(site.project),
        "pinned_files": [],
        "config_files": ["a.json", "b.json"],
    }
    site.write(b_json="edited")
    code = (
        "os.system('echo own > b.json'); print(os.path.exists('a.json'), open('a.json').read(), open('b.json').read())"
    )
    assert site.run(code, kind="script").split()[:3] == ["True", "submitted", "own"]


def test_restart_that_cannot_have_the_files_of_the_start_warns_before_its_loop(site):
    code = """
open("big.bin").close()
assert os.path.exists("extra.json") and open("extra.json").read() == "{}"
try:
    open("override.json")
except OSError:
    pass
recorder.enter_loop()
"""
    site.write(big_bin="x" * 2_000_000, extra_json="{}")
    assert site.run(code) + site.run(code) == ""
    site.write(big_bin="y" * 2_000_001, override_json="{}")
    (site.project / "extra.json").unlink()
    output = site.run(f"{code}print(recorder.edited_inputs)")
    assert "big.bin changed after the job started" in output and "['override.json']" in output


def test_script_reads_the_submitted_version_of_a_named_file_until_any_process_writes_it(site, tmp_path):
    (tmp_path / "snapshot" / "files").mkdir(parents=True)
    (tmp_path / "snapshot" / "files" / "sft.json").write_text("submitted")
    site.snapshot = {"root": str(tmp_path / "snapshot"), "folder": str(site.project), "pinned_files": ["sft.json"]}
    site.write(sft_json="edited")
    read = "print(open('sft.json').read())"
    assert site.run(read, kind="script").startswith("submitted")
    site.run("open('new', 'w').write('written'); os.replace('new', 'sft.json')", kind="script")
    assert site.run(read, kind="script") == "written\n"


REPLACE_RESULTS = """
import pathlib, shutil
recorder.enter_loop(), recorder.protect_results(), recorder.leave_loop(1)
pathlib.Path("a.txt").write_text("new"), pathlib.Path("same.txt").write_text("old")
pathlib.Path("partial").write_text("new"), os.replace("partial", "b.txt")
with open("log.txt", "a") as log:
    log.write("new")
shutil.rmtree("out"), os.makedirs("out"), pathlib.Path("out/c.txt").write_text("new")
pathlib.Path("missing.txt").write_text("new")
"""


def write_results(site):
    (site.project / "out").mkdir()
    (site.project / "out" / "c.txt").write_text("old")
    site.write(a_txt="old", b_txt="old", same_txt="old", log_txt="old")
    site.submit_again()


def texts(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


def test_rerun_keeps_a_copy_of_each_result_that_it_changes(site):
    write_results(site)
    assert "the previous a.txt is kept in" in site.run(REPLACE_RESULTS, rerun="after_loop")
    (copies,) = site.project.glob("muster-replaced/job-*")
    assert texts(copies) == {"a.txt": "old", "b.txt": "old", "out/c.txt": "old"}
    assert texts(site.project)["a.txt"] == "new"


def test_reruns_within_one_second_keep_separate_copies(site):
    site.write(a_txt="trained")
    for name in ("first", "second"):
        site.submit_again()
        code = f"recorder.enter_loop(), recorder.leave_loop(1)\nprint({name!r}, end='', file=open('a.txt', 'w'))"
        site.run(code, rerun="after_loop", submission_id=name)
    assert sorted(copy.read_text() for copy in site.project.glob("muster-replaced/*/a.txt")) == ["first", "trained"]


def test_last_process_to_exit_lists_the_outputs_of_one_that_exited_meanwhile(site):
    loop = "recorder.enter_loop(); recorder.leave_loop(1)"
    first_rank = f"{HEADER}{loop}; open('weights', 'w').close()"
    site.run(f"""
import subprocess
{loop}
record_outputs = recorder.writes.record_outputs
def record_outputs_late():
    subprocess.run([sys.executable, "-B", "-c", {first_rank!r}], env=variables, check=True)
    record_outputs()
variables = dict(item.split("=", 1) for item in open("/proc/self/environ").read().split("\\0") if item)
recorder.writes.record_outputs = record_outputs_late
""")
    assert [entry["names"] for entry in site.entries("outputs")] == [["weights"], ["weights"]]


def test_rerun_for_missing_outputs_changes_no_file(site):
    write_results(site)
    before = texts(site.project)
    site.run(REPLACE_RESULTS, rerun="missing_outputs")
    assert texts(site.project) == before | {"missing.txt": "new"}


def test_job_that_trains_after_all_keeps_no_copies(site):
    site.write(log_txt="old")
    site.submit_again()
    site.run("open('log.txt', 'w').write('new'); recorder.enter_loop(); recorder.complete_step()", rerun="extension")
    assert os.listdir(site.project) == ["log.txt"]
