class NotesController < ApplicationController
  def create
    Note.create!(text: params[:text])
    redirect_to notes_url
  end
end
