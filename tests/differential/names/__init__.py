"""Names and addresses, as glibc, curl, dig and HAProxy see them."""
