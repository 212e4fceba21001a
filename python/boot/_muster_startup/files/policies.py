"""The operations on files, and the pure functions that decide about them. No other module has such a rule."""

from enum import Enum

TYPE_CHECKING = False
if TYPE_CHECKING:
    from .guard import Facts

# UPDATE opens a file for reading and writing, or changes its metadata. A move also replaces its target.
Operation = Enum("Operation", "READ APPEND UPDATE REPLACE REMOVE MOVE CREATE_FOLDER")
# DIVERT changes only the process's view. SKIP reports success, and does nothing.
Decision = Enum("Decision", "ALLOW DIVERT COPY_FIRST SKIP")

# Set-up code prepares its data again in each start. Past these limits, that data is not worth a copy.
_MAX_COPIED_SET_UP_BYTES = 64 << 20
_MAX_SET_UP_COPIES = 2000


def repeat_set_up(operation: Operation, file: "Facts") -> Decision:
    """For code that has already run in an earlier process: the files of training stay as they are."""
    if file.is_own:
        return Decision.ALLOW
    if operation is Operation.CREATE_FOLDER:
        return Decision.SKIP if file.is_set_up_folder else Decision.ALLOW
    if operation is Operation.REMOVE:
        # Another rank may be about to write into an empty folder.
        is_kept = (file.is_folder and file.has_peers) or file.is_from_training
    elif operation is Operation.MOVE:
        # Native code renames the files that it has just finished.
        is_kept = file.is_from_training and (file.is_folder or file.is_recorded or not file.is_recent)
    else:
        # An empty file has nothing to lose, and may be a lock that other processes share.
        is_kept = operation is Operation.REPLACE and file.size > 0 and file.is_from_training
    return Decision.DIVERT if is_kept else Decision.ALLOW


def repeat_finished_set_up(operation: Operation, file: "Facts") -> Decision:
    """For the set-up code of a finished job, which adds nothing to its logs either."""
    return Decision.DIVERT if operation is Operation.APPEND and file.is_earlier else Decision.ALLOW


def add_missing_outputs(operation: Operation, file: "Facts") -> Decision:
    """For a finished job of which some outputs were deleted or replaced: all other files stay as they are."""
    if file.is_folder:
        is_kept = operation is Operation.MOVE and not file.is_own
    else:
        is_kept = _changes_earlier_file(operation, file) and not (file.is_stale_output or file.is_from_set_up)
    return Decision.DIVERT if is_kept else Decision.ALLOW


def keep_copies(operation: Operation, file: "Facts") -> Decision:
    """For a command that has not trained yet. It may be refused, or write worse results than the earlier one."""
    if operation is Operation.APPEND or not _changes_earlier_file(operation, file):
        return Decision.ALLOW
    is_too_large = file.size > _MAX_COPIED_SET_UP_BYTES and file.is_from_set_up
    is_too_many = file.num_copies >= _MAX_SET_UP_COPIES and file.is_in_set_up and not file.is_from_training
    return Decision.ALLOW if is_too_large or is_too_many else Decision.COPY_FIRST


def keep_results(operation: Operation, file: "Facts") -> Decision:
    """For set-up code: the code after the loop may have run in part, and may not get as far again."""
    return Decision.COPY_FIRST if file.is_result and operation is not Operation.APPEND else Decision.ALLOW


def keep_foreign_files(operation: Operation, file: "Facts") -> Decision:
    """For a fork, and for a job that trains past its ``break``: the results from before that point survive."""
    return keep_copies(operation, file) if file.is_foreign else Decision.ALLOW


def _changes_earlier_file(operation: Operation, file: "Facts") -> bool:
    # NumPy maps a data set for writing by default, and copying it could fill the disk.
    is_change = operation is not Operation.UPDATE or file.is_recorded
    return is_change and operation is not Operation.CREATE_FOLDER and file.is_earlier
