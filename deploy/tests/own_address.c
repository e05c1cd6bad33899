/* Lets containers share one network: for each, 0.0.0.0 (bind) and 127.0.0.1 (connect) mean $OWN_ADDRESS. */
#include <arpa/inet.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int redirect(long call, in_addr_t from, int fd, const struct sockaddr *address, socklen_t length) {
    if (address->sa_family != AF_INET) return syscall(call, fd, address, length);
    struct sockaddr_in own = *(const struct sockaddr_in *)address;
    if (own.sin_addr.s_addr == htonl(from)) own.sin_addr.s_addr = inet_addr(getenv("OWN_ADDRESS"));
    return syscall(call, fd, &own, sizeof own);
}

int bind(int fd, const struct sockaddr *address, socklen_t length) {
    return redirect(SYS_bind, INADDR_ANY, fd, address, length);
}

int connect(int fd, const struct sockaddr *address, socklen_t length) {
    return redirect(SYS_connect, INADDR_LOOPBACK, fd, address, length);
}
