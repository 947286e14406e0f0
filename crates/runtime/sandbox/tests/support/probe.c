/* What runs in the tests' containers: one static program with many small commands. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

static void on_term(int signal) { (void)signal; (void)!write(1, "bye\n", 4); _exit(7); }

static void result(const char *what, int value) {
    printf("%s %s\n", what, value < 0 ? strerrorname_np(errno) : "ok");
}

static void cat(const char *path) {
    char buffer[4096];
    int fd = open(path, O_RDONLY);
    if (fd < 0) { result(path, fd); return; }
    for (ssize_t n; (n = read(fd, buffer, sizeof buffer)) > 0;) fwrite(buffer, 1, n, stdout);
}

static void status(void) {
    char line[256];
    FILE *file = fopen("/proc/self/status", "r");
    while (fgets(line, sizeof line, file))
        if (!strncmp(line, "Cap", 3) || !strncmp(line, "NoNew", 5) ||
            !strncmp(line, "THP", 3) || !strncmp(line, "Seccomp:", 8))
            fputs(line, stdout);
}

static void id(void) {
    gid_t groups[32];
    int count = getgroups(32, groups);
    printf("uid=%d gid=%d groups=", geteuid(), getegid());
    for (int i = 0; i < count; i++) printf("%d,", groups[i]);
    printf(" home=%s cwd=%s\n", getenv("HOME"), get_current_dir_name());
}

static void eat(long mebibytes) {
    for (long i = 0; i < mebibytes; i++) memset(malloc(1 << 20), 1, 1 << 20);
}

static void huge(void) {
    char *memory = mmap(0, 4 << 20, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS | MAP_HUGETLB, -1, 0);
    if (memory != MAP_FAILED) memset(memory, 1, 4 << 20);
    result("huge", memory == MAP_FAILED ? -1 : 0);
}

static void device(const char *path) {
    result("mknod", mknod(path, S_IFBLK | 0600, makedev(7, 0)));
    result("open", open(path, O_RDONLY));
}

/* Looks for a file of the node through every process it sees, until it is told to end. */
static volatile sig_atomic_t hunting = 1;
static void on_hunt_end(int signal) { (void)signal; hunting = 0; }

static void hunt(const char *path) {
    static const char *ways[] = {"root", "cwd", "fd/3", "fd/4", "fd/5", "fd/6", "fd/7"};
    long seen = 0, strangers = 0;
    char name[4200], target[4200];
    signal(SIGTERM, on_hunt_end);
    puts("hunting");
    while (hunting) {
        DIR *proc = opendir("/proc");
        for (struct dirent *entry; (entry = readdir(proc));) {
            int pid = atoi(entry->d_name);
            if (pid <= 1 || pid == getpid()) continue;
            seen++;
            snprintf(name, sizeof name, "/proc/%d/exe", pid);
            ssize_t length = readlink(name, target, sizeof target - 1);
            if (length > 0 && !memmem(target, length, "/bin/probe", 10)) strangers++;
            for (unsigned way = 0; way < sizeof ways / sizeof *ways; way++) {
                snprintf(name, sizeof name, "/proc/%d/%s%s", pid, ways[way], path);
                if (open(name, O_RDONLY) >= 0) { printf("found %s\n", name); exit(1); }
            }
        }
        closedir(proc);
    }
    printf("%s %s\n", seen ? "others" : "nobody", strangers ? "early" : "late");
}

static void list(const char *path) {
    DIR *dir = opendir(path);
    if (!dir) { result(path, -1); return; }
    printf("%s:", path);
    for (struct dirent *entry; (entry = readdir(dir));)
        if (entry->d_name[0] != '.' && atoi(entry->d_name) != dirfd(dir)) printf(" %s", entry->d_name);
    puts("");
}

static void zombies(void) {
    char name[64], line[256];
    int count = 0;
    for (int pid = 1; pid < 300; pid++) {
        snprintf(name, sizeof name, "/proc/%d/status", pid);
        FILE *file = fopen(name, "r");
        while (file && fgets(line, sizeof line, file)) count += !strncmp(line, "State:\tZ", 8);
        if (file) fclose(file);
    }
    printf("zombies=%d\n", count);
}

static void listen_on(int port) {
    struct sockaddr_in at = {.sin_family = AF_INET, .sin_port = htons(port)};
    result("listen", bind(socket(AF_INET, SOCK_STREAM, 0), (struct sockaddr *)&at, sizeof at));
    result("ping", socket(AF_INET, SOCK_DGRAM, IPPROTO_ICMP));
}

static int command(int argc, char **argv) {
    const char *name = argc > 1 ? argv[1] : "";
    const char *a = argc > 2 ? argv[2] : "", *b = argc > 3 ? argv[3] : "";
    if (!strcmp(name, "echo")) { puts(a); return 2; }
    if (!strcmp(name, "partial")) { fputs(a, stdout); return 2; }
    if (!strcmp(name, "err")) { fprintf(stderr, "%s\n", a); return 2; }
    if (!strcmp(name, "exit")) exit(atoi(a));
    if (!strcmp(name, "cat")) { cat(a); return 2; }
    if (!strcmp(name, "id")) { id(); return 1; }
    if (!strcmp(name, "status")) { status(); return 1; }
    if (!strcmp(name, "pid")) { printf("pid=%d\n", getpid()); return 1; }
    if (!strcmp(name, "env")) { printf("%s=%s\n", a, getenv(a)); return 2; }
    if (!strcmp(name, "eat")) { eat(atol(a)); return 2; }
    if (!strcmp(name, "huge")) { huge(); return 1; }
    if (!strcmp(name, "device")) { device(a); return 2; }
    if (!strcmp(name, "unshare")) { result("unshare", unshare(0x10000000)); return 1; }
    if (!strcmp(name, "socketpair")) { result(name, socketpair(AF_UNIX, SOCK_STREAM, 0, (int[2]){0})); return 1; }
    if (!strcmp(name, "clone3")) { result("clone3", syscall(435, 0, 0)); return 1; }
    if (!strcmp(name, "keyctl")) { result("keyctl", syscall(250, 0, 0)); return 1; }
    if (!strcmp(name, "keyring")) { printf("keyring=%ld\n", syscall(250, 0, -3, 0)); return 1; }
    if (!strcmp(name, "keylabel")) { char label[256] = ""; syscall(250, 17, -3, label, sizeof label); puts(label); return 1; }
    if (!strcmp(name, "cpus")) { cpu_set_t set; sched_getaffinity(0, sizeof set, &set); printf("%d\n", CPU_COUNT(&set)); return 1; }
    if (!strcmp(name, "chmod")) {
        struct stat found;
        int is_there = stat(a, &found);
        printf("%s ", a);
        result("chmod", is_there < 0 ? is_there : chmod(a, found.st_mode & 07777));
        return 2;
    }
    if (!strcmp(name, "stat")) {
        struct stat s;
        if (stat(a, &s) < 0) result(a, -1);
        else printf("%d:%d %o %d,%d\n", s.st_uid, s.st_gid, s.st_mode & 07777, major(s.st_rdev), minor(s.st_rdev));
        return 2;
    }
    if (!strcmp(name, "access")) { printf("%s ", a); result("access", access(a, F_OK)); return 2; }
    if (!strcmp(name, "tty")) { printf("tty=%d\n", isatty(0) && isatty(1) && isatty(2)); return 1; }
    if (!strcmp(name, "kill")) { result("kill", kill(atoi(a), SIGKILL)); return 2; }
    if (!strcmp(name, "lines")) { for (int i = 0; i < atoi(a); i++) printf("line %d\n", i); return 2; }
    if (!strcmp(name, "write")) {
        int fd = open(a, O_CREAT | O_WRONLY | O_TRUNC, 0644);
        if (fd >= 0) fd = write(fd, b, strlen(b));
        printf("%s ", a); result("write", fd);
        return 3;
    }
    if (!strcmp(name, "fsync")) {
        int fd = open(a, O_CREAT | O_WRONLY, 0644);
        result("fsync", write(fd, "x", 1) < 0 ? -1 : fsync(fd));
        return 2;
    }
    if (!strcmp(name, "chardev")) {
        unlink("/dev/probed");
        mknod("/dev/probed", S_IFCHR | 0600, makedev(atoi(a), atoi(b)));
        int is_denied = open("/dev/probed", O_RDWR | O_NOCTTY) < 0 && errno == EPERM;
        printf("%s:%s %s\n", a, b, is_denied ? "denied" : "allowed");
        return 3;
    }
    if (!strcmp(name, "readlink")) {
        char target[256] = "";
        if (readlink(a, target, sizeof target - 1) < 0) result(a, -1); else puts(target);
        return 2;
    }
    if (!strcmp(name, "overlay")) { result("overlay", mount("x", a, "overlay", 0, b)); return 3; }
    if (!strcmp(name, "hunt")) { hunt(a); return 2; }
    if (!strcmp(name, "ls")) { list(a); return 2; }
    if (!strcmp(name, "zombies")) { zombies(); return 1; }
    if (!strcmp(name, "listen")) { listen_on(atoi(a)); return 2; }
    if (!strcmp(name, "link")) { printf("%s ", b); result("link", symlink(a, b)); return 3; }
    if (!strcmp(name, "envs")) { int n = 0; for (char **e = environ; *e; e++) n += strlen(*e); printf("envs=%d\n", n); return 1; }
    if (!strcmp(name, "mount")) { result("mount", mount("x", a, b, 0, "")); return 3; }
    if (!strcmp(name, "leave")) {
        for (int i = 0; i < 5; i++) if (!fork()) { if (!fork()) { usleep(1000); _exit(0); } _exit(0); }
        while (wait(NULL) > 0);
        usleep(50000);
        return 1;
    }
    if (!strcmp(name, "run")) {
        fflush(stdout);
        if (!fork()) { execl(a, "probe", b, NULL); _exit(98); }
        wait(NULL);
        return 3;
    }
    if (!strcmp(name, "orphans")) {
        for (int i = 0; i < 3; i++) if (!fork()) { setsid(); for (;;) pause(); }
        return 1;
    }
    if (!strcmp(name, "pause")) { fflush(stdout); for (;;) pause(); }
    if (!strcmp(name, "deaf")) { signal(SIGTERM, SIG_IGN); return 1; }
    if (!strcmp(name, "polite")) { signal(SIGTERM, on_term); return 1; }
    fprintf(stderr, "unknown command %s\n", name);
    exit(99);
}

int main(int argc, char **argv) {
    setvbuf(stdout, NULL, _IOLBF, 0);
    while (argc > 1) { int used = command(argc, argv); argc -= used; argv += used; }
    return 0;
}
