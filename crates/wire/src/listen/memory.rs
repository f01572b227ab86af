//! How much memory this process may use. The kernel kills a process that takes more, so a service must limit itself.

use std::path::Path;

/// The memory of the machine in bytes, or the lowest limit of a control group that this process is in. Docker, Kubernetes and systemd
/// set such limits. `None` if the system does not say.
pub fn in_force() -> Option<u64> {
    lowest_limit(Path::new("/"))
}

/// The same for a system whose `proc` and `sys` are in the folder `root`.
fn lowest_limit(root: &Path) -> Option<u64> {
    let read = |path: &Path| std::fs::read_to_string(root.join(path)).unwrap_or_default();
    let machine = read("proc/meminfo".as_ref()).lines().find_map(|line| {
        let kib = line.strip_circumfix("MemTotal:", "kB")?;
        kib.trim().parse::<u64>().ok()?.checked_mul(1024)
    });
    let mut limits = Vec::from_iter(machine);
    for line in read("proc/self/cgroup".as_ref()).lines() {
        let (mount, file, group) = match Vec::from_iter(line.splitn(3, ':'))[..] {
            // Control groups of version 2, and of version 1.
            ["0", "", group] => ("sys/fs/cgroup", "memory.max", group),
            [_, "memory", group] => ("sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
            _ => continue,
        };
        // The groups above it limit it, too. A container may see its own group at the top of the mount.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let limit = read(&Path::new(mount).join(group).join(file));
            limits.extend(limit.trim().parse::<u64>());
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_lowest_limit_of_the_machine_and_all_groups_counts() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(lowest_limit(root.path()), None);
        // Each step writes one file, and keeps the files of the earlier steps.
        for (file, text, limit) in [
            ("proc/meminfo", "MemTotal:    8 kB\nMemFree: 1 kB\n", 8192),
            ("proc/self/cgroup", "0::/pod/a:b\n", 8192),
            ("sys/fs/cgroup/pod/a:b/memory.max", "max\n", 8192),
            ("sys/fs/cgroup/other/memory.max", "1\n", 8192),
            ("sys/fs/cgroup/pod/memory.max", "7000\n", 7000),
            ("sys/fs/cgroup/pod/a:b/memory.max", "6000\n", 6000),
            ("proc/self/cgroup", "4:memory:/docker/1\n0::/\n", 8192),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "5000\n", 5000),
        ] {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            assert_eq!(lowest_limit(root.path()), Some(limit), "{file}");
        }
    }
}
