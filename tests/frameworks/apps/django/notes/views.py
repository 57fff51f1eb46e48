from django.db import connection
from django.shortcuts import redirect, render


def notes(request):
    with connection.cursor() as cursor:
        if request.method == "POST":
            cursor.execute("insert into notes values (%s)", [request.POST["text"]])
            return redirect(request.build_absolute_uri())
        cursor.execute("select text from notes")
        return render(request, "notes.html", {"notes": cursor.fetchall()})
