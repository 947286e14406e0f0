// A static stand-in for knarr, with the commands that scripts/package and install.sh run.
#include <stdio.h>
#include <string.h>
#include <unistd.h>

int main(int count, char **args) {
    const char *command = count > 1 ? args[1] : "";
    if (strcmp(command, "version") == 0) {
        printf("{\n \"gitCommit\": \"%s\",\n \"knarrVersion\": \"%s\",\n", COMMIT, VERSION);
        printf(" \"platform\": \"linux/%s\",\n \"stateFormat\": \"4\"\n}\n", ARCH);
    } else if (strcmp(command, "completion") == 0) {
        puts("# no completions");
    } else if (strcmp(command, "man") == 0) {
        return chdir(args[2]) != 0 || !freopen("knarr.1", "w", stdout) || puts(".TH KNARR 1") < 0;
    }
    return 0;
}
