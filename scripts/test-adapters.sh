#!/bin/sh
# Tests the framework adapters with their newest and oldest supported versions.
#
#     sh scripts/test-adapters.sh [--seeds N] [--install-only | --quick] [newest] [oldest]
#
# --seeds sets the number of seeds of random kills. --quick runs a few tests, and installs nothing. Each set of versions
# is installed in the target folder, on top of the Python with torch 2 that PYTHON names, or else of one from
# conda-forge. MUSTER names a built binary; without it, that of this checkout is built.
set -eu
cd "$(dirname "$0")/.."

newest="transformers==5.27.1 accelerate==1.16.0 peft==0.22.0 trl==1.20.0 datasets==5.2.0 lightning==2.6.6"
newest="$newest sentence-transformers==6.3.0 bitsandbytes==0.51.0 torchao==0.18.0"
oldest="transformers==4.57.6 accelerate==1.10.1 peft==0.17.1 trl==0.24.0 datasets==4.1.1 lightning==2.2.5"
oldest="$oldest sentence-transformers==5.7.0"
shared="tensorboard jsonargparse[signatures] schedulefree torch_ema hydra-core"
quick_tests="
    test_tied_weights
    test_splitting
    test_trials
    test_released
    test_transformers_attributes.AttributesTest.test_attributes_and_output_dir_survive_restarts
    test_transformers.StockTest.test_language_model_matches_with_accumulation_and_unequal_lengths
    test_transformers.StockTest.test_sft_trainer_matches
    test_transformers_ranks.RanksTest.test_script_is_relaunched_and_only_one_rank_writes
    test_transformers_ranks.RanksTest.test_run_that_resumed_from_a_checkpoint_survives_kills
    test_accelerate_ranks.RanksTest.test_main_process_is_killed_in_training_saving_and_evaluation
    test_sentence_transformers.StockTest.test_several_datasets_and_losses_match
    test_lightning.StockComparison.test_split_batches_of_unequal_lengths_match_without_warnings
    test_lightning_ranks.Ranks.test_new_first_rank_appends_to_log_files_after_a_launch_without_shards
"
quick_tests_of_newest="
    test_trl.RanksTest.test_synchronized_reference_survives_kills
    test_grpo.StockTest.test_defaults_match
    test_quantization.QuantizationTest.test_transformers_resumes_from_kills_and_from_its_checkpoints
"

# Without this, every process would compile the frameworks again.
unset PYTHONDONTWRITEBYTECODE

target=${CARGO_TARGET_DIR:-$PWD/target}
mode=all
sets=
while [ $# -gt 0 ]; do
    case $1 in
    --seeds)
        export KILL_SEEDS="0:${2:?--seeds needs a number}"
        shift
        ;;
    --install-only | --quick) mode=$1 ;;
    newest | oldest) sets="$sets $1" ;;
    *)
        echo "unknown argument $1; expected --seeds N, --install-only, --quick, newest or oldest" >&2
        exit 2
        ;;
    esac
    shift
done

is_installed() {
    [ "$(cat "$folder/packages" 2>/dev/null)" = "$packages" ]
}

install() {
    python=${PYTHON:-$target/adapters/torch/bin/python}
    if [ -z "${PYTHON:-}" ] && [ ! -x "$python" ]; then
        if ! command -v micromamba >/dev/null; then
            echo "cannot install torch: install micromamba, or set PYTHON to a Python with torch 2" >&2
            exit 1
        fi
        micromamba create --no-pyc --quiet --yes --prefix "$target/adapters/torch" --channel conda-forge \
            python=3.12 pytorch-cpu=2.13 pip
    fi
    "$python" -m venv --clear --system-site-packages "$folder"
    # The tests import few of the installed modules, and Python compiles those on first use.
    # shellcheck disable=SC2086 # several packages
    (set -f && "$folder/bin/python" -m pip install --no-compile --quiet $packages)
    echo "$packages" >"$folder/packages"
}

for versions in ${sets:-newest oldest}; do
    folder=$target/adapters/$versions
    if [ "$versions" = newest ]; then packages="$newest $shared"; else packages="$oldest $shared"; fi
    if [ "$mode" = --quick ] && ! is_installed; then
        echo "SKIPPED: the $versions frameworks are not installed; --install-only installs them with micromamba" |
            tee -a "${SKIPPED_SUITES:-/dev/null}"
        continue
    fi
    is_installed || install
    [ "$mode" != --install-only ] || continue
    if [ -z "${MUSTER:-}" ]; then
        cargo build --package muster --locked
        export MUSTER="$target/debug/muster"
    fi
    if [ "$mode" = --quick ]; then tests=$quick_tests; else tests=discover; fi
    [ "$mode $versions" != "--quick newest" ] || tests="$tests $quick_tests_of_newest"
    echo "== $versions: $packages"
    # shellcheck disable=SC2086 # several tests
    (export PYTHONPATH="$PWD/python:$PWD/python/tests" && cd python/tests/adapters &&
        OMP_NUM_THREADS=1 "$folder/bin/python" ../run_suite.py $tests)
done
