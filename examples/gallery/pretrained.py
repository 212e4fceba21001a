"""Gallery entries for vision programs and for programs that start from pretrained models."""

from example import Example, Score, Trained


def score_segmentation(trained: Trained) -> Score:
    values = trained.values
    return Score(
        f"Dice {values['dice']:.3f} (grey matter {values['dice_grey']:.3f}, white matter {values['dice_white']:.3f})",
        f"two intensity thresholds: {values['threshold_dice']:.3f}; target: 0.8",
        min(values["dice_grey"], values["dice_white"]) >= 0.8,
    )


def score_detection(trained: Trained) -> Score:
    precision = trained.values["map50"]
    return Score(f"mAP@0.5 {precision:.3f} on 400 scenes", "target: 0.7", precision >= 0.7)


def score_style_transfer(trained: Trained) -> Score:
    loss, before, unchanged = (trained.values[name] for name in ("loss", "loss_before", "loss_of_photo"))
    return Score(
        f"loss {loss:.2f} on a validation photo ([picture](pytorch/style_transfer.jpg))",
        f"before training: {before:.2f}; the unchanged photo: {unchanged:.2f}; target: below both",
        loss < min(before, unchanged),
    )


def score_classification(trained: Trained) -> Score:
    accuracy, before = trained.values["accuracy"], trained.values["accuracy_before"]
    return Score(
        f"accuracy {100 * accuracy:.1f} % on 128 texts",
        f"before fine-tuning, with a new head: {100 * before:.1f} %",
        accuracy > before,
    )


def score_translation(trained: Trained) -> Score:
    values = trained.values
    return Score(
        f"chrF {values['chrf']:.1f}, BLEU {values['bleu']:.1f} on 96 messages",
        f"before fine-tuning: chrF {values['chrf_before']:.1f}, BLEU {values['bleu_before']:.1f}",
        values["chrf"] > values["chrf_before"] and values["bleu"] > values["bleu_before"],
    )


def score_speech(trained: Trained) -> Score:
    """Compare with the original model too, because the shorter audio context worsens the starting point."""
    output = trained.python("examples/transformers/speech.py", "--context", "30", "--steps", "0")
    original = float(output.rpartition("result: wer=")[2])
    errors, before = trained.values["wer"], trained.values["wer_before"]
    return Score(
        f"word error rate {100 * errors:.1f} % on 48 prompts",
        f"before fine-tuning: {100 * before:.1f} %, or {100 * original:.1f} % with the original context of 30 s",
        errors < min(before, original),
    )


EXAMPLES = [
    Example(
        "segmentation",
        "3D CNN: segmentation",
        "muster run examples/pytorch/segmentation.py",
        "MNI152 brain template (McGill University, from nilearn); a slab across both hemispheres is for validation",
        score_segmentation,
    ),
    Example(
        "detection",
        "Object detection",
        "muster run examples/pytorch/detection.py",
        "[Digits](digits/README.md#data) on 48x48 crops of scikit-image's photos; validated on other digits and photos",
        score_detection,
    ),
    Example(
        "style-transfer",
        "Style transfer with ResNet-50 features",
        "muster run examples/pytorch/style_transfer.py",
        "64x64 crops of three of scikit-image's photos; a micrograph as the style",
        score_style_transfer,
    ),
    Example(
        "classification",
        "Text classification: DistilBERT",
        "muster run examples/transformers/classification.py",
        "[Quotations](transformers/README.md#data) on four topics, from Debian's `fortunes`",
        score_classification,
    ),
    Example(
        "translation",
        "Translation: T5-small",
        "muster run examples/transformers/translation.py",
        "[Short messages](transformers/README.md#data) of GNU coreutils, from English to German",
        score_translation,
    ),
    Example(
        "speech",
        "Speech recognition: Whisper-tiny",
        "muster run examples/transformers/speech.py",
        "[Spanish telephone prompts](transformers/README.md#data) of Asterisk (Allison Smith); 6 s of audio context",
        score_speech,
    ),
]
