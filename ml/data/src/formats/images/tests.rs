//! Tests of image folders.
