// Limits a statically linked program to the name services that are built into glibc.
//
// For any other service in /etc/nsswitch.conf, glibc would load the machine's own library, which works only with the
// glibc version that the program was linked against.
#include <nss.h>

__attribute__((constructor)) static void use_built_in_services(void) {
    __nss_configure_lookup("hosts", "files dns");
    __nss_configure_lookup("passwd", "files");
}
