# The configuration of hydra_script.py. Microseconds stand for processes that start in different seconds.
hydra:
  run:
    dir: logs/${now:%Y-%m-%d_%H-%M-%S-%f}

package: ${oc.env:PACKAGE}
output_dir: ${hydra:runtime.output_dir}

optimizer:
  _target_: torch.optim.Adam
  _partial_: true
  lr: 0.02

scheduler:
  _target_: torch.optim.lr_scheduler.ReduceLROnPlateau
  _partial_: true
  mode: max
  patience: 0

callbacks:
  # The highest loss is that of the first epoch, so the best checkpoint precedes every restart.
  - _target_: ${package}.callbacks.ModelCheckpoint
    dirpath: ${output_dir}/checkpoints
    filename: epoch_{epoch:03d}
    monitor: val/loss
    mode: max
    save_last: true
    auto_insert_metric_name: false
  - _target_: ${package}.callbacks.EarlyStopping
    monitor: val/acc
    mode: max
    patience: 100

logger:
  _target_: ${package}.loggers.CSVLogger
  save_dir: ${output_dir}
  name: csv/

trainer:
  _target_: muster.lightning.Trainer
  default_root_dir: ${output_dir}
  _convert_: all
  max_epochs: 3
  accelerator: cpu
  devices: 1
  log_every_n_steps: 1
