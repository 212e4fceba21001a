// The first process of the guest: mounts its file systems and starts systemd.
#include <err.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mount.h>
#include <sys/syscall.h>
#include <unistd.h>

static void must_mount(const char *type, const char *path, unsigned long flags, const char *options) {
    if (mount(type, path, type, flags, options)) err(1, "mount %s", path);
}

int main(void) {
    if (syscall(SYS_finit_module, open("/overlay.ko", O_RDONLY | O_CLOEXEC), "", 0)) err(1, "load overlay.ko");

    must_mount("hostfs", "/packages", MS_RDONLY, getenv("PACKAGES"));
    must_mount("hostfs", "/host-usr", MS_RDONLY, "/usr");
    must_mount("overlay", "/usr", MS_RDONLY, "lowerdir=/own-usr:/packages/usr:/host-usr");

    // On hostfs, files can belong to other accounts only if the tests run as root.
    must_mount("tmpfs", "/home", 0, "mode=755");
    must_mount("tmpfs", "/shared", 0, "mode=755");
    must_mount("tmpfs", "/tmp", 0, "mode=1777");
    must_mount("tmpfs", "/var", 0, "mode=755");

    // The units and generators in the host's /usr must not run.
    char *environment[] = {
        "SYSTEMD_UNIT_PATH=/etc/systemd/system",
        "SYSTEMD_GENERATOR_PATH=/nonexistent",
        "SYSTEMD_ENVIRONMENT_GENERATOR_PATH=/nonexistent",
        NULL,
    };
    execle("/usr/lib/systemd/systemd", "systemd", "--unit=commands.service", "--log-target=console",
           "--show-status=no", (char *)NULL, environment);
    err(1, "start systemd");
}
