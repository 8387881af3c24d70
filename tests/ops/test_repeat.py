"""ops/repeat finds the changed tests, and stops at the first failure."""

import subprocess

import pytest

from ops import repeat

SOURCE = "LIMIT = 1\n\ndef test_one():\n    assert 1\n\nasync def test_two():\n    assert 2\n"


def test_changed_and_new_tests_are_selected(tmp_path):
    def git(*arguments):
        options = ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
        subprocess.run(["git", *options, *arguments], cwd=tmp_path, check=True)

    (folder := tmp_path / "tests" / "tasks").mkdir(parents=True)
    for name in ("same", "comment", "body", "constant", "deleted"):
        (folder / f"test_{name}.py").write_text(SOURCE)
    git("init", "-q")
    git("add", ".")
    git("commit", "-qm", "first")
    (folder / "test_comment.py").write_text(f"# Why.\n{SOURCE}")
    (folder / "test_body.py").write_text(SOURCE.replace("assert 2", "assert 3"))
    (folder / "test_constant.py").write_text(SOURCE.replace("= 1", "= 2"))
    (folder / "test_new.py").write_text(SOURCE)
    (folder / "test_deleted.py").unlink()
    expected = ["test_body.py::test_two", "test_constant.py", "test_new.py"]
    assert repeat.changed_tests(tmp_path, "HEAD") == [f"tests/tasks/{name}" for name in expected]


@pytest.mark.parametrize(("times", "code", "rounds"), [(2, 0, 2), (5, 1, 3)])
def test_rounds_end_with_the_first_failure(times, code, rounds, tmp_path):
    fails_in_round_3 = ["sh", "-c", 'echo >> "$0"; test $(wc -l < "$0") -ne 3', str(tmp_path / "log")]
    assert repeat.repeat(fails_in_round_3, times, load=1) == code
    assert (tmp_path / "log").read_text() == "\n" * rounds


def test_an_unknown_commit_is_an_error(capsys):
    with pytest.raises(SystemExit, match="2"):
        repeat.main(["--since", "no-such-branch"])
    assert "unknown commit 'no-such-branch'" in capsys.readouterr().err
