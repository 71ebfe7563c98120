import json

from django.db import transaction
from django.http import HttpResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt

from shop import pyramid, views
from shop.models import Customer


@csrf_exempt
def order(request):
    cart = json.load(request)
    id = cart["id"]
    for item in cart["items"]:
        # GUIDE: select_for_update
        pass
    return HttpResponse()


urlpatterns = [
    path("order", order),
    # GUIDE: views.handle_push
]
