# shellcheck shell=bash
# The guest of nvme-qemu.sh and numa-qemu.sh: Debian's cloud kernel, busybox and tidelog. KERNEL_DEB names a kernel package to use;
# by default apt downloads one. Nothing is installed.

fail() { echo "error: $2" >&2; exit "$1"; }

# add PROGRAM NAME: copies a program and its libraries into the guest.
add() {
    cp "$1" "$root/bin/$2"
    for library in $(ldd "$1" 2>/dev/null | grep -o '/[^ ]*'); do cp --parents -L "$library" "$root"; done
}

# prepare_guest TIDELOG: makes the directory $work, with the guest's files in $root. The caller writes $root/init.
prepare_guest() {
    for program in qemu-system-x86_64 busybox cpio mkfs.ext4 mkfs.xfs xz python3 dpkg-deb; do
        command -v $program >/dev/null || fail 2 "$program is missing. The head of nvme-qemu.sh lists the packages."
    done
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    root=$work/root
    if [ -z "${KERNEL_DEB:-}" ]; then
        package=$(apt-cache depends linux-image-cloud-amd64 | awk '/Depends: linux-image/ { print $2; exit }')
        (cd "$work" && apt-get download -qq "$package") || fail 1 "cannot download the kernel. Run apt-get update, or set KERNEL_DEB."
        KERNEL_DEB=$(echo "$work"/*.deb)
    fi
    mkdir -p "$work/kernel" "$root"/{bin,dev,etc,proc,sys,tmp,disk}
    dpkg-deb --fsys-tarfile "$KERNEL_DEB" | tar -x -C "$work/kernel" --wildcards '*/vmlinuz-*' '*/kernel/fs/xfs/*' '*/kernel/lib/*'
    find "$work/kernel" \( -name 'libcrc32c.ko*' -o -name 'xfs.ko*' \) -exec cp {} "$root" \;
    find "$root" -name '*.xz' -exec xz -d {} +
    add "$(command -v busybox)" busybox
    add "$1" tidelog
    echo "127.0.0.1 localhost" >"$root/etc/hosts"
}

# run_guest KERNEL_ARGUMENTS QEMU_ARGUMENT...: the guest's serial ports are written to $work/console and $work/results.
run_guest() {
    chmod +x "$root/init"
    (cd "$root" && find . | cpio --quiet -o -H newc) >"$work/initrd"
    timeout --foreground 1200 qemu-system-x86_64 -accel tcg -cpu Westmere -m 2G -nodefaults -display none -no-reboot \
        -kernel "$(find "$work/kernel" -name 'vmlinuz-*' -type f)" -initrd "$work/initrd" \
        -append "console=ttyS0 quiet panic=-1 mitigations=off $1" \
        -serial "file:$work/console" -serial "file:$work/results" "${@:2}" </dev/null ||
        { cat "$work/console"; fail 1 "QEMU failed, or the guest did not end within 20 minutes."; }
}
