"""Django with the settings of a public site, and a slow page. As a program, checks it."""

import os
import sys
import time
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

settings.configure(
    ALLOWED_HOSTS=[".example.test"],
    MIDDLEWARE=["django.middleware.security.SecurityMiddleware", "django.middleware.common.CommonMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="made up",
    SECURE_PROXY_SSL_HEADER=("HTTP_X_FORWARDED_PROTO", "https"),
    SECURE_SSL_REDIRECT=True,
)


def page(request, seconds):
    time.sleep(seconds)
    return HttpResponse(str(os.getpid()))


urlpatterns = [path("sleep/<int:seconds>", page)]
application = get_wsgi_application()


def get(addr, host, seconds, prefix=""):
    headers = {"Host": host, "X-Forwarded-Proto": "https", "SCRIPT_NAME": prefix}
    try:
        return urlopen(Request(f"http://{addr}{prefix}/sleep/{seconds}", headers=headers)).read()
    except HTTPError as error:
        if not prefix:
            raise
        return error.code


if __name__ == "__main__":
    first, second = sys.argv[1:]
    assert get(first, "shop.example.test", 10) == get(second, "Shop.example.test:443", 0)
    # gunicorn would remove the prefix from the path.
    assert get(first, "shop.example.test", 0, prefix="/x") == 404
