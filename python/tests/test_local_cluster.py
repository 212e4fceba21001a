"""Tests of the harness that starts clusters, and of the line with which ``muster up`` tells a person to connect."""

import re
from pathlib import Path

import pytest
from launcher import MUSTER
from local_cluster import Cluster, ClusterError, private_environment


def test_failure_shows_the_log_and_stops_the_other_daemons(tmp_path):
    with pytest.raises(ClusterError, match="--misspelt"), Cluster([MUSTER], private_environment(tmp_path)) as cluster:
        coordinator = cluster.start_coordinator(tmp_path / "data")
        cluster.start_worker("a", "--misspelt")
    assert not Path(f"/proc/{coordinator.process.pid}").exists()


def test_up_prints_the_address_for_other_commands(tmp_path):
    with Cluster([MUSTER], private_environment(tmp_path)) as cluster:
        ready = next(line for line in cluster.spawn("up", "--port=0").stdout if line.startswith("ready"))
        address = re.search("MUSTER_COORDINATOR=([^,]+)", ready)[1]
        assert "worker-0" in cluster.run("nodes", f"--coordinator={address}")
