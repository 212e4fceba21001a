//! Loading model files that use PyTorch's tensor names.

use muster_models::saved::MatchedTensors;
use muster_models::{FAMILIES, options};
use muster_trainer::checkpoint::{ParameterChoice, SavedModel};
use safetensors::Dtype;
use safetensors::tensor::TensorView;

use crate::common::learner;

#[test]
fn lstm_file_with_a_missing_or_misshapen_second_bias_is_rejected() {
    let family = *FAMILIES
        .iter()
        .find(|family| family.name() == "lstm")
        .unwrap();
    let layout = learner(&options("lstm", &["hidden=3"]).unwrap(), &[4, 2], 2).layout();
    let load = |bias_len: Option<usize>| {
        let tensors = [
            ("lstm.weight_ih_l0", Some(vec![12, 2])),
            ("lstm.weight_hh_l0", Some(vec![12, 3])),
            ("lstm.bias_ih_l0", Some(vec![12])),
            ("lstm.bias_hh_l0", bias_len.map(|len| vec![len])),
            ("fc.weight", Some(vec![2, 3])),
            ("fc.bias", Some(vec![2])),
        ];
        let zeros = [0; 1024];
        let views = tensors.into_iter().filter_map(|(name, shape)| {
            let shape = shape?;
            let bytes = &zeros[..4 * shape.iter().product::<usize>()];
            Some((name, TensorView::new(Dtype::F32, shape, bytes).unwrap()))
        });
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, safetensors::serialize(views, None).unwrap()).unwrap();
        let saved = SavedModel::open(file.path(), ParameterChoice::Best).unwrap();
        MatchedTensors::strict(&saved, family, &layout).map_err(|error| error.to_string())
    };
    load(Some(12)).unwrap();
    for bias_len in [None, Some(11)] {
        let error = load(bias_len).unwrap_err();
        assert!(error.contains("lstm.bias_hh_l0 of shape [12]"), "{error}");
    }
}
