//! The commands that write files, directories or etcd leave what is not their own unchanged.
