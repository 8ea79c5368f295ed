//! The quick forms of `make chaos FAULT=disaster-`. `tests/tests/disasters.rs` has the directory's, without writers.

use metasrv_tests::object::s3;

#[tokio::test(flavor = "multi_thread")]
async fn postgres_is_recovered_beside_a_writer_that_is_cut_off() {
    if !crate::lacks_namespaces() {
        let printed = crate::run_quickly("--fault disaster-recover --storage postgres", 0).await;
        assert_eq!(printed.figure("recover_wrong_keys"), 0.0);
        assert!(printed.figure("recover_writes_without_metadata_postgres") > 0.0, "{}", printed.0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_under_faults_has_every_earlier_write() {
    if !crate::lacks_namespaces() && !s3::is_missing() {
        let printed = crate::run_quickly("--fault disaster-backup --storage s3", 0).await;
        assert_eq!(printed.figure("backup_wrong_keys"), 0.0);
    }
}
