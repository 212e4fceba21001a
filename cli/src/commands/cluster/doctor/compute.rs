//! Runs tensor operations and kernels on a GPU, and compares the results with the host CPU's.
//! Drivers and libraries are checked elsewhere.

use muster_cluster::Device;
use muster_models::{KernelCheck, OperationCheck};

use super::finding::{Finding, Status};

/// The number of values that each kernel is tested with (16 MiB). The number is odd, so that a
/// kernel that reads the padding after a vector fails.
const NUM_ELEMENTS: usize = (4 << 20) + 1;

/// Tests a device and returns one finding per operation and kernel.
pub(super) fn findings(device: Device) -> Vec<Finding> {
    match muster_models::tensors(device) {
        Err(error) => vec![Finding {
            check: "compute",
            status: Status::Fail,
            summary: error.to_string(),
            suggestion: String::new(),
        }],
        Ok(tensors) => {
            let operation_checks = muster_models::smoke(&tensors);
            let kernel_checks = muster_models::check_kernels(&tensors, NUM_ELEMENTS);
            let operations = operation_checks
                .iter()
                .map(|check| operation_finding(device, check));
            let kernels = kernel_checks
                .iter()
                .map(|check| kernel_finding(device, check));
            operations.chain(kernels).collect()
        }
    }
}

fn operation_finding(device: Device, check: &OperationCheck) -> Finding {
    let summary = match &check.difference {
        Ok(difference) => format!(
            "{device}, {}: differs from the host by {difference:.1e} (tolerance {:.0e})",
            check.name, check.tolerance
        ),
        Err(reason) => format!("{device}, {}: {reason}", check.name),
    };
    let suggestion = if check.is_within_tolerance() {
        String::new()
    } else {
        "models that use this operation cannot train on this device; report this with the \
             versions above, and set workers.device = \"cpu\" as a workaround"
            .to_owned()
    };
    let status = if check.is_within_tolerance() {
        Status::Ok
    } else {
        Status::Fail
    };
    Finding {
        check: "operation",
        status,
        summary,
        suggestion,
    }
}

fn kernel_finding(device: Device, check: &KernelCheck) -> Finding {
    let name = check.name;
    let (status, summary) = match &check.is_identical {
        Ok(true) => (
            Status::Ok,
            format!(
                "{device}, {name}: bitwise identical to the host, {:.1?}",
                check.time
            ),
        ),
        Ok(false) => (
            Status::Fail,
            format!("{device}, {name}: differs from the host"),
        ),
        Err(reason) => (Status::Fail, format!("{device}, {name}: {reason}")),
    };
    let suggestion = match status {
        Status::Fail => {
            "jobs cannot run correctly on this device; report this with the versions above"
        }
        _ => "",
    };
    Finding {
        check: "kernel",
        status,
        summary,
        suggestion: suggestion.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn wrong_operation_or_kernel_fails_with_advice() {
        let operation = |difference| OperationCheck {
            name: "relu",
            difference,
            tolerance: 1e-5,
        };
        let device = Device::Cuda(1);
        let passing = operation_finding(device, &operation(Ok(1e-6)));
        assert_eq!(
            (passing.status, passing.suggestion.as_str()),
            (Status::Ok, "")
        );
        for failing in [Ok(0.5), Err("no kernel".to_owned())] {
            let failing = operation_finding(device, &operation(failing));
            assert!(failing.summary.starts_with("cuda:1, relu: "), "{failing:?}");
            assert!(failing.status == Status::Fail && !failing.suggestion.is_empty());
        }
        for (is_identical, status) in [
            (Ok(true), Status::Ok),
            (Ok(false), Status::Fail),
            (Err("gone".to_owned()), Status::Fail),
        ] {
            let check = KernelCheck {
                name: "hash",
                is_identical,
                time: Duration::from_millis(3),
            };
            assert_eq!(kernel_finding(device, &check).status, status);
        }
    }
}
