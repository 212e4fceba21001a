//! Tests of the prediction, on small projects.

use super::Prediction::{Run, Script};
use super::*;

const LOOP: &str = "import muster, torch\nrun = muster.Run(model)\n";

fn predict_in(files: &[(&str, &str)], command: &[&str]) -> Prediction {
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = folder.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    let command = Vec::from_iter(command.iter().map(ToString::to_string));
    predict(&command, folder.path(), &["lib".into()])
}

#[test]
fn script_is_judged_by_its_code_and_not_by_its_comments() {
    for (source, expected) in [
        (LOOP, Run),
        ("\u{feff}import muster as m\r\nm.Run(x)\r\n", Run),
        ("from muster import (\n  Step,  # é\n  Run as Loop,\n)", Run),
        ("from muster.trl import \\\n  SFTTrainer", Run),
        (
            "if __name__ == '__main__':\n  from muster import lightning",
            Run,
        ),
        ("importlib.import_module('muster').Run(x)", Run),
        (
            "import muster\n\"\"\"No RANK or init_process_group.\"\"\"\nmuster.Run(x)",
            Run,
        ),
        (
            "import muster\nmuster.Run(x)\nprint(os.environ.get('RANK'))",
            Run,
        ),
        ("import muster\nRANK = 2\nlora(r=RANK)\nmuster.Run(x)", Run),
        (
            "import muster\nf\"on {os.environ['RANK']}\"\nmuster.Run(x)",
            Script,
        ),
        ("import muster\nos.getenv('RANK')\nmuster.Run(x)", Script),
        (
            "import muster\nif ddp:\n  dist.init_process_group()\nmuster.Run(x)",
            Script,
        ),
        (
            "if stock:\n  pass\nelse:\n  from muster.trl import SFTTrainer",
            Script,
        ),
        ("import muster\nprint('Run it')", Script),
        ("from muster.client import Client", Script),
        ("# import muster\nRun()\n'unterminated \\", Script),
    ] {
        assert_eq!(
            predict_in(&[("a.py", source)], &["python", "a.py"]),
            expected,
            "{source}"
        );
    }
}

#[test]
fn wrappers_and_imports_are_followed() {
    let files = [
        ("my train.py", LOOP),
        ("jobs/train.py", LOOP),
        (
            "jobs/launch.sh",
            "python \"$(dirname \"$0\")/train.py\" | tee log",
        ),
        ("src/net/__main__.py", "from . import loops"),
        ("src/net/loops/__init__.py", "from ..fit import main"),
        ("src/net/fit.py", "import net.loops, shared"),
        ("lib/shared.py", LOOP),
        ("tool", "#!/usr/bin/env python3\nfrom net.fit import main"),
        ("evaluate.py", "import shared\nos.environ['RANK']"),
        (
            "sample.py",
            "import shared\nfrom accelerate import PartialState",
        ),
        ("other.sh", "# python jobs/train.py\nsh other.sh"),
    ];
    for (command, expected) in [
        (&["python", "my train.py"][..], Run),
        (&["bash", "jobs/launch.sh"], Run),
        (
            &["sh", "-c", "cd jobs && python train.py 2>&1|tee log"],
            Run,
        ),
        (&["python", "-m", "net"], Run),
        (&["python", "-c", "import shared"], Run),
        (&["./tool"], Run),
        (&["sh", "-c", "RANK=4 ./tool"], Run),
        (&["sh", "-c", "./tool > log.${RANK}; echo ${RANK}"], Script),
        (&["python", "jobs/train.py", "--help"], Script),
        (&["python", "evaluate.py"], Script),
        (&["python", "sample.py"], Script),
        (&["sh", "other.sh"], Script),
    ] {
        assert_eq!(predict_in(&files, command), expected, "{command:?}");
    }
}
