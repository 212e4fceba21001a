"""Trains as a DeepSpeed configuration says, without DeepSpeed.

The configuration decides the arithmetic, and ``--group-size`` decides how the model is laid out.

- ``config`` reads a configuration, and ``keys`` lists what it may contain. ``variables`` serves ``accelerate launch``.
- ``arguments`` takes the configuration out of ``TrainingArguments``.
- ``translation`` derives the optimizer, the schedule and the clipping from it.
- ``trainer`` applies them, and ``weights`` has the precision of the weights and their form after training.
"""
