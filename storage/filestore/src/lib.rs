//! The files that coordinators and workers keep for jobs.
