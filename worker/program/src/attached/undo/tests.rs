//! Tests of undoing updates with and without announced rows.

use super::*;

const ROW_LEN: usize = 4;
const TABLE: Range<usize> = 3..4003;

/// A state with one table, some updates into training.
fn started() -> (Vec<f32>, UndoCopy) {
    let mut state: Vec<f32> = (0..4010_u16).map(f32::from).collect();
    let mut undo = UndoCopy::new([TABLE]);
    for row in 0..5 {
        undo.save(&state);
        write_rows(&mut state, &mut undo, &[row]);
    }
    undo.save(&state);
    (state, undo)
}

fn rows(numbers: &[u64]) -> Rows {
    Rows {
        table: 0,
        row_len: ROW_LEN,
        numbers: numbers.to_vec(),
    }
}

fn write_rows(state: &mut [f32], undo: &mut UndoCopy, numbers: &[u64]) {
    undo.save_rows(state, rows(numbers)).unwrap();
    for row in numbers {
        state[TABLE.start + *row as usize * ROW_LEN + 1] += 0.5;
    }
}

fn scale_table(state: &mut [f32]) {
    for value in &mut state[TABLE] {
        *value *= -1.0;
    }
}

#[test]
fn announced_rows_and_other_tensors_are_restored_without_a_copy_of_the_table() {
    let (mut state, mut undo) = started();
    let before = state.clone();
    for _ in 0..2 {
        write_rows(&mut state, &mut undo, &[999, 7, 7, 0]);
        write_rows(&mut state, &mut undo, &[7, 8]);
        state[0] = -1.0;
        state[4009] = -1.0;
        assert_eq!(undo.tables[0].announced.values.len(), 5 * ROW_LEN);
        assert_eq!(undo.tables[0].whole, None);
        assert!(undo.restore(&mut state));
        assert_eq!(state, before);
    }
}

#[test]
fn update_with_an_unannounced_write_is_not_undone_in_part() {
    let (mut state, mut undo) = started();
    write_rows(&mut state, &mut undo, &[7]);
    state.swap(100, 101);
    let interrupted = state.clone();
    assert!(!undo.restore(&mut state));
    assert_eq!(state, interrupted);
}

#[test]
fn table_is_copied_whole_while_updates_write_all_of_it() {
    let (mut state, mut undo) = started();
    for _ in 0..2 * NUM_WHOLE_COPIES {
        scale_table(&mut state);
        undo.save(&state);
        let before = state.clone();
        scale_table(&mut state);
        assert!(undo.restore(&mut state));
        assert_eq!(state, before);
    }
    for _ in 0..NUM_WHOLE_COPIES {
        write_rows(&mut state, &mut undo, &[1]);
        undo.save(&state);
    }
    assert_eq!(undo.tables[0].whole, None);
}

#[test]
fn unannounced_write_between_the_samples_is_found_by_the_next_comparison() {
    let (mut state, mut undo) = started();
    state[TABLE.start + 1] = -1.0;
    for _ in 0..COMPARISON_INTERVAL {
        undo.save(&state);
    }
    write_rows(&mut state, &mut undo, &[7]);
    assert!(undo.restore(&mut state));
}

#[test]
fn rows_outside_a_table_are_refused() {
    let (state, mut undo) = started();
    let other_table = Rows {
        table: 1,
        ..rows(&[0])
    };
    let empty_rows = Rows {
        row_len: 0,
        ..rows(&[0])
    };
    for rows in [rows(&[0, 1000]), rows(&[u64::MAX]), other_table, empty_rows] {
        let error = undo.save_rows(&state, rows).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
