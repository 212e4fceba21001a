"""Compare Muster's queue with Slurm's on trivial jobs: submission, throughput, latency and idle CPU time.

python -m benches.schedulers MUSTER [ROUNDS]

This needs root, and Debian's slurmctld, slurmd, slurm-client, slurm-wlm-basic-plugins and munge.
"""
