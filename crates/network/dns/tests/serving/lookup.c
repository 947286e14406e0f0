/* Prints the canonical name and the first IPv4 address of a host, as its C library finds them. */
#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>

int main(int argc, char **argv) {
    struct addrinfo hints = {.ai_family = AF_INET, .ai_flags = AI_CANONNAME};
    struct addrinfo *found;

    if (argc != 2 || getaddrinfo(argv[1], NULL, &hints, &found) != 0) {
        printf("failed");
        return 1;
    }
    printf("%s %s", found->ai_canonname, inet_ntoa(((struct sockaddr_in *)found->ai_addr)->sin_addr));
}
