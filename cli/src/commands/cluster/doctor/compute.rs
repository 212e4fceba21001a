//! Compares the results of a device's operations and kernels with the host's. Drivers and libraries
//! are checked separately, without computing anything.

use muster_cluster::Device;
use muster_models::{Checked, KernelCheck};

use super::finding::{Finding, Status};

/// The number of values that each kernel is tested with (16 MiB).
const NUM_ELEMENTS: usize = 4 << 20;

/// Tests a device and returns one finding per operation and kernel.
pub(super) fn findings(device: Device) -> Vec<Finding> {
    match muster_models::tensors(device) {
        Err(error) => vec![Finding {
            check: "compute",
            status: Status::Fail,
            found: error.to_string(),
            advice: String::new(),
        }],
        Ok(tensors) => {
            let checked = muster_models::smoke(&tensors);
            let check_kernels = muster_models::check_kernels(&tensors, NUM_ELEMENTS);
            let operations = checked.iter().map(|one| of_operation(device, one));
            let kernels = check_kernels.iter().map(|one| of_kernel(device, one));
            operations.chain(kernels).collect()
        }
    }
}

fn of_operation(device: Device, checked: &Checked) -> Finding {
    let found = match &checked.difference {
        Ok(difference) => format!(
            "{device}, {}: differs from the host by {difference:.1e} (tolerance {:.0e})",
            checked.name, checked.tolerance
        ),
        Err(reason) => format!("{device}, {}: {reason}", checked.name),
    };
    let advice = match checked.is_good() {
        true => String::new(),
        false => {
            "models that use this operation cannot train on this device; report this with the \
             versions above, and set workers.device = \"cpu\" as a workaround"
                .to_owned()
        }
    };
    let status = if checked.is_good() {
        Status::Ok
    } else {
        Status::Fail
    };
    Finding {
        check: "operation",
        status,
        found,
        advice,
    }
}

fn of_kernel(device: Device, twin: &KernelCheck) -> Finding {
    let name = twin.name;
    let (status, found) = match &twin.is_same {
        Ok(true) => (
            Status::Ok,
            format!(
                "{device}, {name}: bitwise identical to the host, {:.1?}",
                twin.time
            ),
        ),
        Ok(false) => (
            Status::Fail,
            format!("{device}, {name}: differs from the host"),
        ),
        Err(reason) => (Status::Fail, format!("{device}, {name}: {reason}")),
    };
    let advice = match status {
        Status::Fail => {
            "jobs cannot run correctly on this device; report this with the versions above"
        }
        _ => "",
    };
    Finding {
        check: "kernel",
        status,
        found,
        advice: advice.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn wrong_operation_or_kernel_fails_with_advice() {
        let operation = |difference| Checked {
            name: "relu",
            difference,
            tolerance: 1e-5,
        };
        let device = Device::Cuda(1);
        let good = of_operation(device, &operation(Ok(1e-6)));
        assert_eq!((good.status, good.advice.as_str()), (Status::Ok, ""));
        for bad in [Ok(0.5), Err("no kernel".to_owned())] {
            let bad = of_operation(device, &operation(bad));
            assert!(bad.found.starts_with("cuda:1, relu: "), "{bad:?}");
            assert!(bad.status == Status::Fail && !bad.advice.is_empty());
        }
        for (is_same, status) in [
            (Ok(true), Status::Ok),
            (Ok(false), Status::Fail),
            (Err("gone".to_owned()), Status::Fail),
        ] {
            let twin = KernelCheck {
                name: "hash",
                is_same,
                time: Duration::from_millis(3),
            };
            assert_eq!(of_kernel(device, &twin).status, status);
        }
    }
}
